//! Translates Go's regular expression syntax, which Consul's users write, to that of the `regex` crate.
//!
//! The two differ in details. In Go, a brace that starts no repetition is a literal, character classes do not nest
//! and have no set operations, `\d`, `\s`, `\w` and `\b` are ASCII only, and there are octal escapes and `\Q...\E`.
//! Invalid syntax is copied unchanged, so that the `regex` crate reports it.

/// Returns the equivalent of a Go pattern. It is at most a constant factor longer.
pub(crate) fn translate(pattern: &str) -> String {
    let mut translator = Translator {
        rest: pattern,
        out: String::with_capacity(pattern.len()),
    };
    translator.pattern();
    translator.out
}

struct Translator<'a> {
    rest: &'a str,
    out: String,
}

impl Translator<'_> {
    fn next_char(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next();
        self.rest = chars.as_str();
        next
    }

    /// Consumes `prefix` if the rest starts with it, and then writes `replacement`.
    fn replace(&mut self, prefix: &str, replacement: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else {
            return false;
        };
        self.rest = rest;
        self.out.push_str(replacement);
        true
    }

    fn copy(&mut self, len: usize) {
        let (copied, rest) = self.rest.split_at(len);
        self.out.push_str(copied);
        self.rest = rest;
    }

    fn literal(&mut self, c: char) {
        self.out.push_str(&regex::escape(c.encode_utf8(&mut [0; 4])));
    }

    fn pattern(&mut self) {
        loop {
            if self.replace(r"\Q", "") {
                let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
                self.out.push_str(&regex::escape(quoted));
                self.rest = rest;
            } else if let Some(len) = repetition_len(self.rest) {
                self.copy(len);
            } else if !self.replace(r"\b", r"(?-u:\b)") && !self.replace(r"\B", r"(?-u:\B)") {
                match self.next_char() {
                    None => return,
                    Some('\\') => self.escape(),
                    Some('[') => self.class(),
                    Some(brace @ ('{' | '}')) => self.literal(brace),
                    Some(c) => self.out.push(c),
                }
            }
        }
    }

    /// Translates the text after a backslash.
    fn escape(&mut self) {
        let digits = self.rest.bytes().take(3).take_while(|b| matches!(b, b'0'..=b'7'));
        let (len, code) = digits.fold((0, 0), |(len, code), b| (len + 1, code * 8 + u32::from(b - b'0')));
        // A single digit other than zero would be a backreference, which neither syntax supports.
        if let Some(c) = char::from_u32(code).filter(|_| len > 1 || self.rest.starts_with('0')) {
            self.rest = &self.rest[len..];
            return self.literal(c);
        }
        let braced = [
            ("p{^", r"\P{"),
            ("P{^", r"\p{"),
            ("p{", r"\p{"),
            ("P{", r"\P{"),
            ("x{", r"\x{"),
        ];
        if braced
            .iter()
            .any(|(prefix, replacement)| self.replace(prefix, replacement))
        {
            return self.copy(self.rest.find('}').map_or(self.rest.len(), |at| at + 1));
        }
        match self.next_char() {
            Some('d') => self.out.push_str("[0-9]"),
            Some('D') => self.out.push_str("[^0-9]"),
            Some('s') => self.out.push_str(r"[\t\n\f\r ]"),
            Some('S') => self.out.push_str(r"[^\t\n\f\r ]"),
            Some('w') => self.out.push_str("[0-9A-Za-z_]"),
            Some('W') => self.out.push_str("[^0-9A-Za-z_]"),
            Some(c) if c.is_ascii() && !c.is_ascii_alphanumeric() => self.literal(c),
            Some(c @ ('x' | 'p' | 'P')) => {
                self.out.extend(['\\', c]);
                for _ in 0..if c == 'x' { 2 } else { 1 } {
                    let argument = self.next_char();
                    self.out.extend(argument);
                }
            }
            other => self.out.extend(std::iter::once('\\').chain(other)),
        }
    }

    /// Translates the text after the opening bracket of a character class.
    fn class(&mut self) {
        self.out.push('[');
        self.replace("^", "^");
        // A closing bracket in the first position is a literal.
        let mut is_first = true;
        while !self.rest.is_empty() && (is_first || !self.replace("]", "]")) {
            is_first = false;
            if let Some(len) = named_class_len(self.rest) {
                self.copy(len);
                continue;
            }
            let is_set = matches!(
                self.rest.as_bytes(),
                [b'\\', b'd' | b'D' | b's' | b'S' | b'w' | b'W' | b'p' | b'P', ..]
            );
            self.class_item();
            if !is_set && !self.rest.starts_with("-]") && self.replace("-", "-") {
                self.class_item();
            }
        }
    }

    fn class_item(&mut self) {
        match self.next_char() {
            Some('\\') => self.escape(),
            Some(c) => self.literal(c),
            None => {}
        }
    }
}

/// Returns the length of the `{n}`, `{n,}` or `{n,m}` at the start of `text`.
fn repetition_len(text: &str) -> Option<usize> {
    fn skip_number(text: &str) -> Option<&str> {
        let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
        let digits = text.len() - rest.len();
        (digits == 1 || digits > 1 && !text.starts_with('0')).then_some(rest)
    }
    let mut rest = skip_number(text.strip_prefix('{')?)?;
    if let Some(max) = rest.strip_prefix(',') {
        rest = skip_number(max).unwrap_or(max);
    }
    Some(text.len() - rest.strip_prefix('}')?.len())
}

/// Returns the length of the `[:name:]` or `[:^name:]` at the start of `text`.
fn named_class_len(text: &str) -> Option<usize> {
    let name = text.strip_prefix("[:")?;
    let rest = name.trim_start_matches(|c: char| c == '^' || c.is_ascii_lowercase());
    Some(text.len() - rest.strip_prefix(":]")?.len())
}

#[cfg(test)]
mod tests {
    use crate::compile_regex;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, matching, other) in [
            ("^{id}$", "{id}", "id"),
            ("^a{,2}$", "a{,2}", "aa"),
            ("^a{1, 2}$", "a{1, 2}", "aa"),
            ("^a{02}$", "a{02}", "aa"),
            ("^a{2}b{1,}c{0,10}{$", "aabb{", "abb{"),
            (r"^\Qa.{\E+$", "a.{{", "ab{"),
            (r"^\Qa.", "a.", "ab"),
            (r"^\<a\>\_$", "<a>_", "a"),
            (r"^\101\x42\x{43}\0$", "ABC\0", "ABC"),
            (r"^\d\w\s$", "1a ", "\u{663}a "),
            (r"^\W\D\S$", "é\u{663}\u{a0}", "a1 "),
            (r"a\b", "aé", "ab"),
            (r"a\B", "ab", "aé"),
            (r"^\p{^Greek}\p{Greek}\pL$", "aαb", "ααb"),
            ("^[[a]+$", "[a", "b"),
            ("^[]a]+$", "]a", "b"),
            ("^[^]a]$", "b", "]"),
            ("^[a&&b~~]+$", "a&b~", "c"),
            ("^[+--]+$", "+,-", "."),
            (r"^[\w-.]+$", "a-.", "/"),
            (r"^[\x41-\x43-]+$", "B-", "D"),
            (r"^[^\D][[:alpha:]{]$", "1{", "a{"),
            ("(?i)^(?P<name>a)$", "A", "b"),
        ] {
            let regex = compile_regex(pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
            assert!(
                regex.is_match(matching) && !regex.is_match(other),
                "{pattern}: {regex}"
            );
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for pattern in [
            "(", "[a", "[]", "[a-", "[b-a]", "\\", r"\1", r"\p{", r"\xé", "a{2,1}", "{2}", "*",
        ] {
            assert!(compile_regex(pattern).is_err(), "{pattern}");
        }
    }
}
