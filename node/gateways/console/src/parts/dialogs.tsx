// Dialogs, forms and buttons. Whatever fails in one of them is shown to the user.

import { type LucideIcon, X } from "lucide-preact";
import { type InputHTMLAttributes, render } from "preact";
import { useState } from "preact/hooks";
import { type Child, type Children, Failure } from "./basics";
import { refresh } from "./live";

const closers = new Set<() => void>();

export const closeDialogs = () => [...closers].reverse().forEach((close) => close());

/** The Escape key closes the dialog, and so does the function that `content` gets. */
export function openDialog(title: string, content: ((close: () => void) => Child) | preact.VNode) {
  const dialog = document.body.appendChild(document.createElement("dialog"));
  const close = () => {
    if (!closers.delete(close)) return;
    dialog.close();
    render(null, dialog);
    dialog.remove();
  };
  closers.add(close);
  dialog.setAttribute("aria-label", title);
  dialog.onclose = close;
  render(
    <>
      <header>
        <h2>{title}</h2>
        <Button icon={X} label="Close" kind="quiet" run={close} />
      </header>
      <div class="stack">{typeof content === "function" ? content(close) : content}</div>
    </>,
    dialog,
  );
  dialog.showModal();
  dialog.querySelector<HTMLElement>(".stack :is(input:not([readonly]), select, textarea)")?.focus();
}

type ButtonProps = {
  run: () => unknown;
  icon?: LucideIcon;
  /** Its name, if it has no text or the text is ambiguous. */
  label?: string;
  /** Any of `primary`, `danger`, `small` and `quiet`. */
  kind?: string;
} & Children;

/** Runs the action of a control, and shows its failure. */
export async function attempt(run: () => unknown) {
  try {
    await run();
  } catch (error) {
    openDialog("It has failed", <Failure error={error} />);
  }
}

export const Button = ({ run, icon: Icon, label, kind = "", children }: ButtonProps) => (
  <button
    type="button"
    class={children ? kind : `${kind} icon`}
    aria-label={label}
    title={label}
    onClick={() => attempt(run)}
  >
    {Icon && <Icon aria-hidden />}
    {children}
  </button>
);

/** The fields of a form by name. A box that is not checked is missing. */
export type Values = Record<string, string>;
/** Long work reports its progress, and stops when the form is closed. */
export type Work = { report: (progress: Child) => void; isOpen: () => boolean };
export type Send = (values: Values, work: Work) => unknown;
type FormProps = { action: string; send: Send; isDangerous?: boolean } & Children;

/** A form that can't be sent twice at a time. */
export function Form({ action, send, isDangerous, children }: FormProps) {
  const [isBusy, setBusy] = useState(false);
  const [result, report] = useState<Child>(null);
  const [failure, setFailure] = useState<Child>(null);
  const onSubmit = async (event: SubmitEvent) => {
    event.preventDefault();
    if (isBusy) return;
    const form = event.currentTarget as HTMLFormElement;
    const values = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value)]));
    setBusy(true);
    setFailure(null);
    report(null);
    try {
      await send(values, { report, isOpen: () => form.isConnected });
    } catch (error) {
      report(null);
      setFailure(<Failure error={error} />);
    }
    setBusy(false);
  };
  return (
    <form class="stack" onSubmit={onSubmit}>
      {children}
      <div class="row">
        <button class={isDangerous ? "danger solid" : "primary"} aria-disabled={isBusy}>
          {action}
        </button>
      </div>
      {result && (
        <div class="stack" role="status">
          {result}
        </div>
      )}
      {failure}
    </form>
  );
}

/** A form that closes its dialog and renews the page after it was sent. */
export function ClosingForm({ close, send, ...form }: FormProps & { close: () => void }) {
  const sendAndClose: Send = async (values, work) => {
    const before = location.hash;
    await send(values, work);
    close();
    if (location.hash === before) await refresh();
  };
  return <Form {...form} send={sendAndClose} />;
}

/** Opens a dialog with one form. */
export function edit(title: string, fields: Child, action: string, send: Send, isDangerous = false) {
  openDialog(title, (close) => <ClosingForm {...{ close, action, send, isDangerous }}>{fields}</ClosingForm>);
}

/** Like `edit`, for what destroys something. */
export const confirm = (title: string, fields: Child, action: string, send: Send) =>
  edit(title, fields, action, send, true);

type FieldProps = { label: string; name: string; note?: string; value?: string | number | null };

export const Field = ({ label, note, value, ...input }: FieldProps & Omit<InputHTMLAttributes, "value" | "role">) => (
  <label>
    <span>{label}</span>
    <input defaultValue={String(value ?? "")} {...(input as InputHTMLAttributes)} />
    {note && <small>{note}</small>}
  </label>
);

export const TextArea = ({ label, name, value }: FieldProps) => (
  <label>
    <span>{label}</span>
    <textarea name={name} rows={14} spellcheck={false} defaultValue={String(value ?? "")} />
  </label>
);

export function Select({ label, name, value, options }: FieldProps & { options: [value: string, text: string][] }) {
  const [chosen, choose] = useState(String(value ?? options[0]?.[0]));
  return (
    <label>
      <span>{label}</span>
      <select name={name} value={chosen} onChange={(event) => choose(event.currentTarget.value)}>
        {options.map(([value, text]) => (
          <option value={value}>{text}</option>
        ))}
      </select>
    </label>
  );
}

export const Checkbox = ({ label, name, isOn = false }: { label: string; name: string; isOn?: boolean }) => (
  <label class="check">
    <input type="checkbox" name={name} defaultChecked={isOn} />
    {label}
  </label>
);

/** A field that lets a form be sent only after the user has typed a name. */
export const Confirmation = ({ name }: { name: string }) => (
  <Field
    label={`Type ${name} to confirm`}
    name="confirmed"
    required
    autocomplete="off"
    pattern={name.replace(/[.*+?^${}()|[\]\\]/g, "\\$&")}
  />
);
