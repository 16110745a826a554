//! [`Permit`], the proof that a request may have an effect.

use std::sync::Arc;

use lictor_auth::{Identity, ResolvedToken};
use lictor_proto::v1::AclTokenRow;
use smallvec::{SmallVec, smallvec};

use super::{Access, AuthzState, Permission, RequestAuthorizer, Resource};
use crate::request::primary_datacenter::PrimaryApproval;
use crate::response::error::ApiError;

/// Proof that a request's token has write permission. Every method in `request::effects` requires one, and
/// only this module can create one.
///
/// A permit remembers its permissions, because they may be revoked before a slow request takes effect. It is
/// empty if ACLs are disabled, or if something other than a policy authorizes the write.
#[derive(Clone)]
#[must_use = "pass the permit to the effect that it authorizes"]
pub(crate) struct Permit(Option<Grant>);

#[derive(Clone)]
struct Grant {
    authz: Arc<AuthzState>,
    /// The token as it was when `permissions` were checked.
    resolved: Arc<ResolvedToken>,
    permissions: SmallVec<[Permission<'static>; 1]>,
}

impl RequestAuthorizer {
    /// Returns a permit to write `resource`.
    ///
    /// # Errors
    ///
    /// Returns 403 with Consul's message if the permission is missing or the token does not exist.
    pub(crate) fn permit(&self, resource: Resource<'_>) -> Result<Permit, ApiError> {
        let Some(authz) = &self.0 else {
            return Ok(Permit(None));
        };
        let resolved = authz.resolve().map_err(|error| ApiError::from(&error))?;
        let permission = Permission::new(resource, Access::Write);
        authz.check_against(&resolved, &permission)?;
        Ok(Permit(Some(Grant {
            authz: Arc::clone(authz),
            resolved,
            permissions: smallvec![permission.into_owned()],
        })))
    }
}

impl Permit {
    /// Permits the ACL bootstrap, which needs no token. The state machine accepts it only once per reset.
    pub(crate) fn for_acl_bootstrap() -> Self {
        Self(None)
    }

    /// Permits setting the replication token in a secondary datacenter that has not replicated any tokens yet. The
    /// primary has authorized the request instead.
    pub(crate) fn for_replication_token(_approved: &PrimaryApproval) -> Self {
        Self(None)
    }

    /// Permits creating the token for an identity that an auth method has verified.
    pub(crate) fn for_login(_verified: &Identity) -> Self {
        Self(None)
    }

    /// Permits deleting the caller's own token, if a login created it.
    ///
    /// # Errors
    ///
    /// Returns 403 for any other token.
    pub(crate) fn for_logout(own: &AclTokenRow) -> Result<Self, ApiError> {
        if own.auth_method.is_empty() {
            return Err(ApiError::forbidden(
                "Permission denied: token wasn't created via login",
            ));
        }
        Ok(Self(None))
    }

    /// Returns a permit that holds as long as both this one and `later` do.
    pub(crate) fn and(mut self, later: Self) -> Self {
        let Some(grant) = &mut self.0 else { return later };
        if let Some(later) = later.0 {
            grant.permissions.extend(later.permissions);
        }
        self
    }

    /// Adds this permit to those that a request has collected so far.
    pub(crate) fn add_to(self, collected: &mut Option<Self>) {
        *collected = Some(match collected.take() {
            Some(earlier) => earlier.and(self),
            None => self,
        });
    }

    /// Returns `true` if the permit depends on a token's permissions.
    pub(crate) fn is_revocable(&self) -> bool {
        self.0.is_some()
    }

    /// Checks that the permit still holds. A request that has a body or has been slow first catches up with
    /// the cluster, because this agent might not know of a revocation yet.
    ///
    /// # Errors
    ///
    /// Returns 403 if the token no longer exists or has lost a permission, or 500 if there is no leader.
    pub(crate) async fn confirm(&self) -> Result<(), ApiError> {
        if let Some(grant) = &self.0
            && grant.authz.is_sync_due()
        {
            // Box this rarely needed future to keep the future of every write small.
            Box::pin(grant.authz.sync_again()).await?;
        }
        self.check()
    }

    /// Checks that the permit holds according to the ACL state that this agent has now. Only compares indexes
    /// unless the token or a policy has changed.
    ///
    /// # Errors
    ///
    /// Returns 403 if the token no longer exists or has lost a permission.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        let Some(grant) = &self.0 else { return Ok(()) };
        let (authz, node) = (&grant.authz, grant.authz.resolver.node());
        if grant.resolved.is_valid(&node.view()) {
            return Ok(());
        }
        let current = if node.is_client() {
            authz.resolve()
        } else {
            authz.resolver.resolve(&authz.secret)
        };
        let current = current.map_err(|error| ApiError::from(&error))?;
        let mut permissions = grant.permissions.iter();
        permissions.try_for_each(|permission| authz.check_against(&current, permission))
    }
}
