//! Divides a client agent's forwarding capacity by token.
//!
//! The servers authorize forwarded requests, so the agent does not usually resolve their tokens, and tells callers
//! apart by their secrets. Anyone can make up secrets, however. Once half of the capacity is in use, the agent
//! therefore resolves each token, and counts those that it cannot resolve as anonymous.

use super::ForwardError;
use super::connection_pool::RequestClass;
use crate::request::acl::RequestAuthorizer;
use crate::request::api_state::ApiState;
use crate::response::quota::{CallerId, Charge, Quota};

/// The forwarded requests in flight, by request class and token.
#[derive(Debug, Default)]
pub(super) struct Admission([Quota; RequestClass::ALL.len()]);

impl Admission {
    /// Admits a request, or fails if its token has used up its share. Without ACLs, the connection pool's own
    /// limit suffices.
    pub(super) async fn admit(
        &self,
        api: &ApiState,
        class: RequestClass,
        caller: RequestAuthorizer,
    ) -> Result<Option<Charge>, ForwardError> {
        if !api.acl.is_enabled() {
            return Ok(None);
        }
        let (quota, capacity) = (&self.0[class as usize], class.capacity());
        let mut is_anonymous = caller.is_anonymous();
        if !is_anonymous && quota.total() >= capacity / 2 {
            // Box this rarely needed future to keep the future of every request small.
            Box::pin(caller.prefetch()).await;
            is_anonymous = caller.check_token().is_err();
        }
        let secret = if is_anonymous { "" } else { caller.secret() };
        let charge = quota.try_charge(Some(CallerId::of(secret.as_bytes())), 1, capacity);
        if charge.is_none() {
            api.metrics.forwards_refused.inc();
            return Err(ForwardError::Busy);
        }
        Ok(charge)
    }
}
