// The side pane that shows the selected list item. On narrow screens it replaces the list.
import type { ComponentChildren, JSX } from "preact";
import { Icon } from "./icons";

type Props = {
  title: string;
  /** The accessible name of the pane. */
  label: string;
  /** The URL that the close and back buttons link to. */
  back: string;
  actions?: ComponentChildren;
  children: ComponentChildren;
};

export function SidePane({ title, label, back, actions, children }: Props): JSX.Element {
  return (
    <section class="side-pane" aria-label={label}>
      <header class="toolbar">
        <a class="button quiet back" href={back} aria-label="Back to list"><Icon name="back" /></a>
        <h1 title={title}>{title}</h1>
        {actions}
        <a class="button quiet close" href={back} aria-label="Close" title="Close (Esc)"><Icon name="close" /></a>
      </header>
      <div class="body">{children}</div>
    </section>
  );
}
