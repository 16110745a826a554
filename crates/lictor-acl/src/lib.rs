//! ACL rule parsing and authorization.
//!
//! The crate does no I/O, reads no clock and sees no secrets. Tokens, roles, their storage and the HTTP error
//! texts are in other crates.
//!
//! ```text
//! rules, HCL or JSON ──Policy::parse────┐
//! service and node identities ──────────┼─> [Policy] ──Authorizer::new──> Authorizer ──key_write(b"app/x")──> allow, deny
//! templated policies ──Template::policy─┘     (of one token)                        └─explain──> decision and matching rule
//! ```
//! ```
//! use lictor_acl::{Access, Authorizer, DefaultPolicy, Policy, Resource, Template};
//!
//! let rules = r#"key_prefix "app/" { policy = "write" }  key "app/secret" { policy = "deny" }"#;
//! let policies = [Policy::parse(rules).expect("rules should parse"), Template::Service.policy("web")];
//! let token = Authorizer::new(&policies, DefaultPolicy::Deny);
//!
//! assert!(token.key_write(b"app/x") && !token.key_read(b"app/secret"));
//! assert!(token.service_write("web") && token.service_read("other"));
//! assert!(!token.key_write_prefix(b"app/"), "one key under the prefix is denied");
//! let decision = token.explain(Resource::Key, Access::Read, b"app/secret");
//! assert_eq!(decision.rule.map(|rule| policies[rule.policy].rules[rule.rule].to_string()),
//!     Some("key \"app/secret\" { policy = \"deny\" }".to_owned()));
//! ```
//!
//! # Usage
//!
//! * **Policies.** Validate a policy with [`Policy::parse`] when it is written, and store it as text. The
//!   text of a [`RulesError`] is the body of the 500 response. Unknown resource names are accepted, as in
//!   Consul, and collected in [`Policy::unknown`] for display. If a stored policy fails to parse, which can
//!   happen after an import, fail the requests of its tokens. Do not skip the policy: it may contain a `deny`
//!   rule.
//! * **Tokens.** A token has the rules of its policies, its roles, its service and node identities
//!   ([`Template::Service`], [`Template::Node`]) and its templated policies, except those scoped to other
//!   datacenters. Their order affects only [`RuleId`].
//! * **Caching.** Building an authorizer takes a few microseconds, so cache it until one of its policies
//!   changes. Tokens with the same policies can share one. It uses about 200 bytes, plus 50 bytes and the
//!   name for each rule. A check takes well under a microsecond, does not allocate, and can run on any
//!   thread.
//! * **Default policy.** See [`DefaultPolicy`]. Even with `allow`, access to tokens and snapshots requires an
//!   `acl` rule. [`DefaultPolicy::Manage`] gives the permissions of a management token.
//! * **Lists.** [`Authorizer::allows_prefix`] reports whether all rows under a prefix get the same decision,
//!   in which case no row needs its own check.
//! * **Errors.** A denial names the missing permission: `'key:write' on "a"` is built from
//!   [`Resource::as_str`] and [`Access::as_str`]. Singleton resources have no `on` part.

mod authorizer;
mod permission_checks;
mod policy;
mod rule_table;
mod templated_policy;

pub use authorizer::{Authorizer, Decision, DefaultPolicy, RuleId};
pub use policy::{Access, Policy, RULES_BYTES_MAX, Resource, Rule, RulesError};
pub use templated_policy::Template;
