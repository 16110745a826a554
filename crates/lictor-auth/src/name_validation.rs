//! The syntax of policy, role and identity names. The ACL endpoints and binding rules share these checks.

/// Returns whether `name` is a valid policy name: up to 128 letters, digits, `-` and `_`, with at most one
/// `/` that is not the first character.
pub fn is_valid_policy_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let (first, rest) = name.split_once('/').unwrap_or((name, ""));
    name.len() <= 128 && !first.is_empty() && first.chars().chain(rest.chars()).all(is_plain)
}

/// Returns whether `name` is a valid role name: 1 to 256 letters, digits, `-` and `_`.
pub fn is_valid_role_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    (1..=256).contains(&name.len()) && name.chars().all(is_plain)
}

/// Returns whether `name` is a valid service or node identity name: 1 to 256 lowercase letters, digits, `-` and
/// `_`, starting and ending with a letter or digit.
pub fn is_valid_identity_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let has_valid_ends = name.starts_with(is_plain) && name.ends_with(is_plain);
    has_valid_ends && name.len() <= 256 && name.chars().all(|c| is_plain(c) || c == '-' || c == '_')
}
