//! Prepared query templates. A template matches every name that starts with its own name, and interpolates
//! parts of that name into its definition.
//!
//! Lictor supports a subset of Consul's interpolation language: `${name.full}`, `${name.prefix}`,
//! `${name.suffix}`, `${match(N)}` and `${agent.segment}`, which is always empty. `$${` is an escaped `${`.
//! Arithmetic is not supported.

use lictor_proto::v1::PreparedQueryRow;
use regex::Regex;

use crate::definition::Definition;

/// The only supported template type.
const NAME_PREFIX_MATCH: &str = "name_prefix_match";
/// Maximum total size of the values that one rendering inserts, across all fields. Without it, a long name
/// would be multiplied by the number of variables in the template.
const INSERTED_MAX_BYTES: usize = 64 << 10;

/// The values that a template can interpolate.
struct NameParts<'a> {
    full: &'a str,
    prefix: &'a str,
    suffix: &'a str,
    /// Capture groups of the template's regular expression, applied to the name. Empty if it does not match.
    groups: Vec<&'a str>,
}

impl<'a> NameParts<'a> {
    fn new(full: &'a str, prefix: &'a str, pattern: Option<&Regex>) -> Self {
        let captures = pattern.and_then(|pattern| pattern.captures(full));
        let groups = captures.map(|captures| {
            let groups = captures.iter();
            groups
                .map(|group| group.map_or("", |group| group.as_str()))
                .collect()
        });
        Self {
            full,
            prefix,
            suffix: full.strip_prefix(prefix).unwrap_or(full),
            groups: groups.unwrap_or_default(),
        }
    }

    fn value(&self, expression: &str) -> Option<&'a str> {
        match expression {
            "name.full" => return Some(self.full),
            "name.prefix" => return Some(self.prefix),
            "name.suffix" => return Some(self.suffix),
            "agent.segment" => return Some(""),
            _ => {}
        }
        let number = expression.strip_prefix("match(")?.strip_suffix(')')?;
        let number: usize = number.trim().parse().ok()?;
        Some(self.groups.get(number).copied().unwrap_or(""))
    }
}

/// Validates a template by rendering it for an empty name.
///
/// # Errors
///
/// Returns the text to report after `failed compiling template: `.
pub fn check(definition: &Definition) -> Result<(), String> {
    let template = &definition.template;
    if template.r#type != NAME_PREFIX_MATCH {
        return Err(format!("Bad Template.Type '{}'", template.r#type));
    }
    render_for("", "", definition).map(drop)
}

/// Renders the template for `name`, which must start with the template's name.
///
/// # Errors
///
/// Fails if the inserted values exceed [`INSERTED_MAX_BYTES`]. A stored template has already passed [`check`].
pub(crate) fn render(
    row: &PreparedQueryRow,
    definition: &Definition,
    name: &str,
) -> Result<Definition, String> {
    render_for(name, &row.name, definition)
}

fn render_for(full: &str, prefix: &str, definition: &Definition) -> Result<Definition, String> {
    let regexp = &definition.template.regexp;
    let pattern = (!regexp.is_empty()).then(|| lictor_filter::compile_regex(regexp));
    let pattern = pattern
        .transpose()
        .map_err(|cause| format!("Bad Regexp: {cause}"))?;
    let parts = NameParts::new(full, prefix, pattern.as_ref());
    let mut rendered = definition.clone();
    let service = &mut rendered.service;
    let mut budget_bytes = INSERTED_MAX_BYTES;
    let mut render_field = |text: &mut String, field: &str| {
        *text = interpolate(text, &parts, &mut budget_bytes).map_err(|error| error.in_field(text, field))?;
        Ok::<_, String>(())
    };
    render_field(&mut service.service, "Service.Service")?;
    render_field(&mut service.near, "Service.Near")?;
    for (list, field) in [
        (&mut service.tags, "Service.Tags"),
        (&mut service.ignore_check_ids, "Service.IgnoreCheckIDs"),
        (&mut service.failover.datacenters, "Service.Failover.Datacenters"),
    ] {
        for (at, text) in list.iter_mut().flatten().enumerate() {
            render_field(text, &format!("{field}[{at}]"))?;
        }
    }
    for (map, field) in [
        (&mut service.node_meta, "Service.NodeMeta"),
        (&mut service.service_meta, "Service.ServiceMeta"),
    ] {
        for (key, text) in map.iter_mut().flatten() {
            render_field(text, &format!("{field}[{key}]"))?;
        }
    }
    if definition.template.remove_empty_tags
        && let Some(tags) = &mut service.tags
    {
        tags.retain(|tag| !tag.is_empty());
    }
    Ok(rendered)
}

/// An interpolation error. Positions are in characters, starting at 1.
#[derive(Debug, PartialEq)]
enum InterpolationError {
    Unterminated { at: usize },
    UnknownVariable { at: usize, expression: String },
    TooLarge,
}

impl InterpolationError {
    fn in_field(&self, text: &str, field: &str) -> String {
        match self {
            Self::Unterminated { at } => format!(
                "Bad format '{text}' in {field}: parse error at 1:{at}: expected \"}}\" but found end of string"
            ),
            Self::UnknownVariable { at, expression } => format!(
                "Bad evaluation for '{text}' in {field}: 1:{at}: unknown variable accessed: {expression}"
            ),
            Self::TooLarge => format!(
                "failed to render prepared query template: interpolated values exceed the limit of \
                 {INSERTED_MAX_BYTES} bytes in {field}"
            ),
        }
    }
}

/// Replaces each `${...}` in `text` with its value, and subtracts the sizes of the values from `budget_bytes`.
fn interpolate(
    text: &str,
    parts: &NameParts<'_>,
    budget_bytes: &mut usize,
) -> Result<String, InterpolationError> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find("${") {
        let before = &rest[..start];
        if let Some(literal) = before.strip_suffix('$') {
            out.push_str(literal);
            out.push_str("${");
            rest = &rest[start + 2..];
            continue;
        }
        out.push_str(before);
        rest = &rest[start + 2..];
        let Some(end) = rest.find('}') else {
            let at = text.chars().count() + 1;
            return Err(InterpolationError::Unterminated { at });
        };
        let expression = rest[..end].trim();
        let value = parts
            .value(expression)
            .ok_or_else(|| InterpolationError::UnknownVariable {
                at: text[..text.len() - rest.len()].chars().count() + 1,
                expression: expression.to_owned(),
            })?;
        *budget_bytes = budget_bytes
            .checked_sub(value.len())
            .ok_or(InterpolationError::TooLarge)?;
        out.push_str(value);
        rest = &rest[end + 1..];
    }
    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interpolated(text: &str) -> Result<String, String> {
        let pattern = Regex::new("^geo-(.*?)-([^-]+?)$").unwrap();
        let parts = NameParts::new("geo-web-a", "geo-", Some(&pattern));
        interpolate(text, &parts, &mut 100).map_err(|error| error.in_field(text, "Service.Service"))
    }

    #[test]
    fn name_parts_are_interpolated() {
        assert_eq!(interpolated("pq${match(1)}"), Ok("pqweb".to_owned()));
        assert_eq!(
            interpolated("${name.full}|${ name.prefix }|${name.suffix}|${agent.segment}|${match(9)}"),
            Ok("geo-web-a|geo-|web-a||".to_owned())
        );
        assert_eq!(
            interpolated("$${name.full} $ {} $"),
            Ok("${name.full} $ {} $".to_owned())
        );
        assert_eq!(interpolated("é${match(2)}"), Ok("éa".to_owned()));
    }

    #[test]
    fn interpolation_errors_match_consul() {
        assert_eq!(
            interpolated("s ${bad").unwrap_err(),
            "Bad format 's ${bad' in Service.Service: parse error at 1:8: expected \"}\" but found end of string"
        );
        assert_eq!(
            interpolated("s ${unknown}").unwrap_err(),
            "Bad evaluation for 's ${unknown}' in Service.Service: 1:5: unknown variable accessed: unknown"
        );
        for junk in [
            "${}",
            "${match()}",
            "${match(-1)}",
            "${match(1)",
            "${match(99999999999999999999)}",
        ] {
            assert!(interpolated(junk).is_err(), "{junk}");
        }
    }

    #[test]
    fn remove_empty_tags_drops_empty_tags() {
        let tags = Some(vec!["${match(1)}".to_owned(), "x".to_owned()]);
        let mut definition = Definition::default();
        definition.service.tags = tags;
        let tags = |definition: &Definition| {
            let rendered = render_for("name", "", definition).unwrap();
            rendered.service.tags.unwrap()
        };

        assert_eq!(tags(&definition), ["", "x"]);
        definition.template.remove_empty_tags = true;
        assert_eq!(tags(&definition), ["x"]);
    }
}
