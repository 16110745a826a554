// The placeholder for a list without entries.
import type { ComponentChildren, JSX } from "preact";
import { useContext } from "preact/hooks";
import { AclContext } from "../acl";
import { currentToken } from "../settings";
import { EmptyState } from "./primitives";

type Props = { title: string; /** Whether the server reported that ACLs hid entries. */ isFiltered?: boolean; children?: ComponentChildren };

/** If ACLs may be why the list is empty, says so in place of `children`, which assume that nothing exists. */
export function EmptyList({ title, isFiltered, children }: Props): JSX.Element {
  // The server does not report filtering to anonymous callers.
  const isAnonymous = useContext(AclContext)?.isEnabled && !currentToken();
  return (
    <EmptyState title={title}>
      {isAnonymous ? <p>ACLs may be hiding entries, because you are not logged in.</p>
        : isFiltered ? <p>ACLs are hiding entries that your token may not read.</p>
        : children}
    </EmptyState>
  );
}
