// The small parts of all pages.

import { ChevronRight, CircleCheck, CircleMinus, CircleX, RefreshCw, TriangleAlert } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { RequestError } from "../api/errors";

export type Child = ComponentChildren;
export type Children = { children?: Child };
/** The names and addresses of the pages above a page. */
export type Trail = [name: string, href: string][];

/** The shapes differ, so that severities can be distinguished without colour. */
const SIGNS = { ok: CircleCheck, warn: TriangleAlert, bad: CircleX, idle: CircleMinus, busy: RefreshCw };
export type Severity = keyof typeof SIGNS;

export function Badge({ is, children }: { is: Severity } & Children) {
  const Sign = SIGNS[is];
  return (
    <span class={`badge ${is}`}>
      <Sign aria-hidden />
      <span>{children}</span>
    </span>
  );
}

/** The state of a page in one sentence, with its details. */
export const Headline = ({ is, title, children }: { is: Severity; title: Child } & Children) => (
  <div class={`headline ${is}`} role="status">
    <h2>
      <Badge is={is}>{title}</Badge>
    </h2>
    {children}
  </div>
);

/** The title of a page. The children are its actions. */
export const Title = ({ text, trail, children }: { text: Child; trail?: Trail } & Children) => (
  <header class="title">
    {trail && (
      <nav class="crumbs" aria-label="Pages above">
        {trail.map(([name, href]) => (
          <>
            <a href={href}>{name}</a>
            <ChevronRight aria-hidden />
          </>
        ))}
      </nav>
    )}
    <h1>{text}</h1>
    <div class="row">{children}</div>
  </header>
);

export const Section = ({
  title,
  note,
  actions,
  children,
}: { title: Child; note?: Child; actions?: Child } & Children) => (
  <section>
    <header>
      <div>
        <h2>{title}</h2>
        {note && <p class="note">{note}</p>}
      </div>
      {actions && <div class="row">{actions}</div>}
    </header>
    {children}
  </section>
);

export const Note = ({ children }: Children) => <p class="note">{children}</p>;
export const Empty = ({ children }: Children) => <p class="empty">{children}</p>;
/** A value with a smaller line below it. */
export const Detailed = ({ note, children }: { note: Child } & Children) => (
  <>
    {children}
    {note ? <small>{note}</small> : null}
  </>
);

/** A text of the node, in which commands are between backticks. */
export const Prose = ({ text }: { text: string }) => (
  <>{text.split("`").map((part, at) => (at % 2 ? <code>{part}</code> : part))}</>
);

/** Rows without a value are left out. */
export const Facts = ({ rows }: { rows: [string, Child][] }) => (
  <dl>
    {rows
      .filter(([, value]) => value)
      .map(([term, value]) => (
        <>
          <dt>{term}</dt>
          <dd>{value}</dd>
        </>
      ))}
  </dl>
);

/** A line of a `.settings` list. */
export const Setting = ({ title, action, children }: { title: string; action?: Child } & Children) => (
  <div class="setting">
    <strong>{title}</strong>
    <div>{children}</div>
    <div class="row">{action}</div>
  </div>
);

export const severityOfUse = (percent: number): Severity => (percent >= 95 ? "bad" : percent >= 80 ? "warn" : "busy");

/** A bar for the use of some space. It changes its colour when little is left. */
export function Meter({ value, most, children }: { value: number; most: number } & Children) {
  const percent = most > 0 ? Math.min(100, (100 * value) / most) : 0;
  return (
    <div class="metered">
      <span>{children}</span>
      <div class={`meter ${severityOfUse(percent)}`}>
        <div style={{ width: `${percent}%` }} />
      </div>
    </div>
  );
}

/** Without `total`, the bar only shows that something happens. */
export const Progress = ({
  label,
  done,
  total,
  children,
}: { label: string; done: number; total?: number } & Children) => (
  <div class="metered">
    <span>{children}</span>
    {total === undefined ? (
      <progress key="unknown" aria-label={label} />
    ) : (
      <progress aria-label={label} max={total || 1} value={done} />
    )}
  </div>
);

async function copy(text: string, near: Element) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // Browsers offer the clipboard only to pages that came over HTTPS.
    const area = Object.assign(document.createElement("textarea"), { value: text });
    near.after(area);
    area.select();
    document.execCommand("copy");
    area.remove();
  }
}

/** A command or another text to copy. */
export function Command({ text }: { text: string }) {
  const [isCopied, setCopied] = useState(false);
  const onClick = async (event: Event) => {
    await copy(text, event.currentTarget as Element);
    setCopied(true);
    setTimeout(() => setCopied(false), 1500);
  };
  return (
    <div class="command">
      <code>{text}</code>
      <button type="button" class="small" onClick={onClick}>
        {isCopied ? "Copied" : "Copy"}
      </button>
    </div>
  );
}

export function Failure({ error }: { error: unknown }) {
  const advice =
    error instanceof RequestError ? error.advice : "Reload the page. If it stays, report it with this text.";
  return (
    <div class="failure" role="alert">
      <Badge is="bad">
        <strong>{error instanceof Error ? error.message : String(error)}</strong>
      </Badge>
      {advice && <p>{advice}</p>}
    </div>
  );
}

/** The datacenters whose figures are missing on a page, with the reasons. */
export const Silent = ({ reasons }: { reasons: Record<string, string> }) => (
  <>
    {Object.entries(reasons).map(([name, reason]) => (
      <p class="warning">
        The figures of {name} are missing: {reason}.
      </p>
    ))}
  </>
);

type ChoicesProps<T> = { label: string; options: [T, string][]; now: T; choose: (value: T) => void };

/** Buttons of which one is pressed. */
export const Choices = <T,>({ label, options, now, choose }: ChoicesProps<T>) => (
  <div class="choices" role="group" aria-label={label}>
    {options.map(([value, text]) => (
      <button type="button" aria-pressed={value === now} onClick={() => choose(value)}>
        {text}
      </button>
    ))}
  </div>
);
