// Decides whether an edited value is meant to be JSON or YAML, and finds its first syntax error.
import { FAILSAFE_SCHEMA, loadAll, Type, YAMLException } from "js-yaml";
import { printParseErrorCode, visit } from "jsonc-parser";
import { jsonError } from "./value-encoding";

type Syntax = "JSON" | "YAML";

/** `offset` is the index of the error in the text. `line` and `column` start at 1. */
export type SyntaxProblem = { syntax: Syntax; reason: string; offset: number; line: number; column: number };

export type Edit = {
  key: string;
  text: string;
  /** The value with which the edit started. It is empty for a new key. */
  previous: string;
  /** Whether the editor's format is JSON. */
  isJsonSelected: boolean;
};

/** Returns the error to warn about before saving. Plain text, templates and an unchanged value have none. */
export function findSyntaxProblem(edit: Edit): SyntaxProblem | undefined {
  const { text, previous } = edit;
  const syntax = text.trim() === previous.trim() ? undefined : expectedSyntax(edit);
  const problem = syntax && firstError(text, syntax);
  return problem && !isTemplate(edit, syntax) ? problem : undefined;
}

const TEMPLATE_EXTENSION = /\.(tpl|tmpl|ctmpl|gotmpl|template|j2|jinja2?|erb|mustache|hbs)$/i;
/** Files of these types can happen to be valid YAML. */
const TEXT_EXTENSION = /\.(txt|md|properties|ini|toml|hcl|env|csv|sh)$/i;

function expectedSyntax({ key, text, previous, isJsonSelected }: Edit): Syntax | undefined {
  if (TEMPLATE_EXTENSION.test(key)) return undefined;
  if (/\.ya?ml$/i.test(key)) return "YAML";
  if (/\.json$/i.test(key) || isJsonSelected) return "JSON";
  if (TEXT_EXTENSION.test(key)) return undefined;
  if (previous.trim() === "") return /^[\s[]*\{\s*"/.test(text) ? "JSON" : undefined;
  if (/^\s*[[{]/.test(previous) && jsonError(previous) === null) return /^\s*[[{]/.test(text) ? "JSON" : undefined;
  return isStructuredYaml(previous) ? "YAML" : undefined;
}

/** Almost any text is valid YAML, such as `Note: closed`. This also requires several lines, and keys without spaces. */
function isStructuredYaml(text: string): boolean {
  const isMapping = (value: unknown) => value?.constructor === Object && Object.keys(value).every((key) => !/\s/.test(key));
  try {
    const items = loadAll(text, null, YAML_OPTIONS).flat().filter((item) => item !== null);
    return text.trim().includes("\n") && items.length > 0 && items.every(isMapping);
  } catch {
    return false;
  }
}

/** A placeholder of Go templates, Jinja, ERB or a shell. `{{"` is more likely a doubled brace in JSON. */
const PLACEHOLDER = /\{\{(?!\s*")[^]{0,500}?\}\}|\{%[^]{0,500}?%\}|<%[^]{0,500}?%>|\$\{[^}\n]{0,500}\}/g;
const QUOTED_OR_COMMENT = /"(?:[^"\\\n]|\\.){0,2000}"|'[^'\n]{0,2000}'|(?:^|\s)#.*/g;

/** Returns whether placeholders explain the error. One in a string, such as `"${HOME}"`, does not explain a missing comma. */
function isTemplate({ text, previous }: Edit, syntax: Syntax): boolean {
  const masked = text.replace(PLACEHOLDER, "0");
  if (masked === text) return false;
  if (!firstError(masked, syntax)) return true;
  // `${NAME}` is an ordinary value in YAML, and is common in Spring's configuration.
  const hasDirective = (text: string) =>
    (text.replace(QUOTED_OR_COMMENT, "").match(PLACEHOLDER) ?? []).some((found) => syntax === "JSON" || !found.startsWith("$"));
  const wasValidWithDirective = hasDirective(previous) && !firstError(previous, syntax);
  return hasDirective(text) && !wasValidWithDirective;
}

/** Accepts every tag, because applications define their own, such as `!Ref`. */
const YAML_OPTIONS = {
  schema: FAILSAFE_SCHEMA.extend((["scalar", "sequence", "mapping"] as const).map((kind) => new Type("", { kind, multi: true }))),
};

/** Returns the first error of `text` in the given syntax. */
export function firstError(text: string, syntax: Syntax): SyntaxProblem | undefined {
  const error = syntax === "JSON" ? firstJsonError(text) : firstYamlError(text);
  if (!error) return undefined;
  const offset = Math.min(error.offset, text.length);
  const lines = text.slice(0, offset).split("\n");
  return { syntax, reason: error.reason, offset, line: lines.length, column: lines.at(-1)!.length + 1 };
}

type ParseError = { reason: string; offset: number };

/** `JSON.parse` decides what is valid. A second parser finds the position, which browsers often omit from their errors. */
function firstJsonError(text: string): ParseError | undefined {
  const message = jsonError(text);
  if (message === null) return undefined;
  let error: ParseError | undefined;
  const onError = (code: number, offset: number) => {
    // The names are of the form `CommaExpected`.
    error = { reason: printParseErrorCode(code).replace(/\B[A-Z]/g, " $&").toLowerCase(), offset };
    throw error;
  };
  try {
    visit(text, { onError }, { disallowComments: true });
  } catch {
    // The parser has stopped at the first error, or thousands of nested brackets have overflowed its stack.
  }
  return error ?? { reason: message, offset: 0 };
}

function firstYamlError(text: string): ParseError | undefined {
  try {
    loadAll(text, null, YAML_OPTIONS);
    return undefined;
  } catch (error) {
    return error instanceof YAMLException ? { reason: error.reason, offset: error.mark?.position ?? 0 } : undefined;
  }
}

export function describeProblem({ syntax, line, column, reason }: SyntaxProblem): string {
  return `Invalid ${syntax} at line ${line}, column ${column}: ${reason}.`;
}
