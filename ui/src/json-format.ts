// JSON pretty-printer. It copies literals verbatim, because `JSON.parse` would round large numbers.

export type Token = { kind: "key" | "string" | "number" | "literal" | "punctuation"; text: string };

const TOKEN_PATTERN = /"(?:[^"\\]|\\.)*"|-?\d[\d.eE+-]*|true|false|null|[{}[\],:]/g;

/** Splits `text`, which must be valid JSON, into tokens. */
export function tokenize(text: string): Token[] {
  const matches = text.match(TOKEN_PATTERN) ?? [];
  return matches.map((text, i) => {
    const first = text[0]!;
    if (first === '"') return { kind: matches[i + 1] === ":" ? "key" : "string", text };
    if (/[\d-]/.test(first)) return { kind: "number", text };
    return { kind: /[a-z]/.test(first) ? "literal" : "punctuation", text };
  });
}

/** Inserts whitespace tokens that indent each level by two spaces. */
export function indent(tokens: Token[]): Token[] {
  const out: Token[] = [];
  let depth = 0;
  const whitespace = (text: string) => out.push({ kind: "punctuation", text });
  const newline = () => whitespace("\n" + "  ".repeat(depth));
  tokens.forEach((token, i) => {
    const closes = token.text === "}" || token.text === "]";
    const previous = tokens[i - 1]?.text;
    if (closes) {
      depth -= 1;
      if (previous !== "{" && previous !== "[") newline();
    } else if (previous === "{" || previous === "[" || previous === ",") {
      newline();
    }
    out.push(token);
    if (token.kind !== "string" && token.kind !== "key") {
      if (token.text === "{" || token.text === "[") depth += 1;
      if (token.text === ":") whitespace(" ");
    }
  });
  return out;
}

/** Pretty-prints `text`, which must be valid JSON. */
export function formatJson(text: string): string {
  return indent(tokenize(text)).map((token) => token.text).join("");
}
