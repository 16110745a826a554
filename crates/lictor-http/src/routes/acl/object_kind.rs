//! The steps that the handlers of policies, roles, auth methods and binding rules share.

use lictor_proto::Command;
use lictor_proto::go_json::{DecodeError, Object};
use lictor_proto::v1::{AclSet, acl_delete, acl_set};
use lictor_state::{State, WatchScope};
use serde::Serialize;

use super::{body, decode_error, delete, propose, read, read_back};
use crate::request::acl::Permit;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Describes one kind of ACL object.
#[derive(Debug)]
pub(super) struct ObjectKind {
    /// The name in errors about a request body, such as `BindingRule`.
    pub(super) type_name: &'static str,
    /// The name in other errors, such as `binding rule`.
    pub(super) noun: &'static str,
    /// The scope whose changes wake a blocking query.
    pub(super) scope: WatchScope,
    /// The text of the 404 response to a read of an object that does not exist.
    pub(super) not_found: &'static str,
}

impl ObjectKind {
    /// Serves a blocking query for the object that `find` returns.
    pub(super) async fn read<T: Serialize>(
        &self,
        ctx: &RequestContext,
        find: impl Fn(&State) -> Option<T>,
    ) -> Result<Reply, ApiError> {
        read(ctx, self.scope, || ApiError::not_found(self.not_found), find).await
    }

    /// Decodes the request body with `take_fields`. Ignores the indexes, which a client sends back when it updates an
    /// object that it has read, and rejects unknown fields.
    pub(super) async fn decode<T>(
        &self,
        ctx: &mut RequestContext,
        take_fields: impl FnOnce(&mut Object) -> Result<T, DecodeError>,
    ) -> Result<T, ApiError> {
        let mut object = body(ctx, self.type_name).await?;
        let bad_body = |cause: DecodeError| decode_error(self.type_name, &cause);
        let fields = take_fields(&mut object).map_err(bad_body)?;
        object.skip(&["CreateIndex", "ModifyIndex", "Namespace", "Partition"]);
        object.finish().map_err(bad_body)?;
        Ok(fields)
    }

    /// Creates or updates an object, and responds with what `find` then returns.
    pub(super) async fn store<T: Serialize>(
        &self,
        ctx: &RequestContext,
        permit: &Permit,
        row: acl_set::Row,
        is_new: bool,
        find: impl FnOnce(&State) -> Option<T>,
    ) -> Result<Reply, ApiError> {
        let set = Box::new(AclSet {
            row: Some(row),
            is_new,
            token_ttl_ns: 0,
        });
        propose(ctx, permit, Command::AclSet(set)).await?;
        read_back(ctx, self.noun, find)
    }

    /// Deletes an object, or returns a 404 error if it does not exist.
    pub(super) async fn delete_existing(
        &self,
        ctx: &RequestContext,
        permit: &Permit,
        row: acl_delete::Row,
    ) -> Result<Reply, ApiError> {
        if delete(ctx, permit, row).await? {
            Ok(Reply::bool(true))
        } else {
            Err(ApiError::not_found(format!(
                "Cannot find {} to delete",
                self.noun
            )))
        }
    }
}
