//! The ACL rule parsers must not panic, and all ways to query the resulting authorizer must agree.

#![no_main]

use lictor_acl::{Access, Authorizer, DefaultPolicy, Policy, Resource};

libfuzzer_sys::fuzz_target!(|text: &str| {
    let policies = [Policy::parse(text), Policy::parse_legacy(text)];
    let authorizer = Authorizer::new(policies.iter().flatten(), DefaultPolicy::Deny);

    // The quoted strings of the rules and their prefixes are the keys most likely to match a rule.
    let mut keys: Vec<&[u8]> = text.split('"').take(64).map(str::as_bytes).collect();
    keys.extend(keys.clone().iter().map(|key| &key[..key.len() / 2]));

    for access in [Access::Read, Access::List, Access::Write] {
        let boundaries = authorizer.denied_boundaries(Resource::Key, access);
        for key in &keys {
            let allowed = authorizer.allows(Resource::Key, access, key);
            let passed = boundaries.partition_point(|boundary| **boundary <= **key);
            assert_eq!(passed.is_multiple_of(2), allowed);
            let prefix = &key[..key.len() / 2];
            let for_all = authorizer.allows_prefix(Resource::Key, access, prefix);
            assert!(for_all.is_none_or(|for_all| for_all == allowed));
        }
    }
});
