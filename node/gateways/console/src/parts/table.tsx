// Tables, and the buttons that turn the pages of a long list.

import { ArrowDown, ArrowUp, Search } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";
import { type Child, Empty } from "./basics";

export type Order = { column: string; isDescending: boolean };

type TableProps = {
  /** Those that end with `#` contain numbers. One without a name contains buttons. */
  columns: string[];
  rows: Child[][];
  empty?: Child;
  /** They identify the rows, if these can change their places. */
  keys?: string[];
  /** The rows are in this order, and the user may choose another. */
  sorting?: [Order, (order: Order) => void];
};

/** Where it has little room, its rows become cards, and each cell names its column. */
export function Table({ columns, rows, empty, keys, sorting }: TableProps) {
  if (!rows.length) return empty ? <Empty>{empty}</Empty> : null;
  const names = columns.map((column) => column.replace("#", ""));
  const kinds = columns.map((column) => (column.endsWith("#") ? "number" : column ? undefined : "actions"));
  const header = (name: string, at: number) => {
    if (!name || !sorting)
      return (
        <th scope="col" class={kinds[at]}>
          {name || <span class="hidden">Actions</span>}
        </th>
      );
    const [{ column, isDescending }, setOrder] = sorting;
    const [isUsed, Arrow] = [column === name, isDescending ? ArrowDown : ArrowUp];
    return (
      <th scope="col" class={kinds[at]} aria-sort={isUsed ? (isDescending ? "descending" : "ascending") : undefined}>
        <button type="button" onClick={() => setOrder({ column: name, isDescending: isUsed && !isDescending })}>
          {name}
          {isUsed && <Arrow aria-hidden />}
        </button>
      </th>
    );
  };
  const cell = (content: Child, at: number) => (
    <td class={kinds[at]} data-label={names[at]} data-empty={!content || content === "–" || undefined}>
      <div>{content}</div>
    </td>
  );
  return (
    <div class={`table ${columns.length > 5 ? "wide" : "slim"} ${sorting ? "sorted" : ""}`}>
      <table>
        <thead>
          <tr>{names.map(header)}</tr>
        </thead>
        <tbody>
          {rows.map((row, at) => (
            <tr key={keys?.[at] ?? at}>{row.map(cell)}</tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

/** The position in a list whose pages each name the next one. A new `list` begins at its first page. */
export function usePages<Cursor>(list = "") {
  const [state, setState] = useState({ list, cursors: [] as Cursor[] });
  const cursors = state.list === list ? state.cursors : [];
  const turn = (cursors: Cursor[]) => () => setState({ list, cursors });
  const buttons = (next: Cursor | null | undefined) =>
    (cursors.length > 0 || next) && (
      <div class="row pages">
        <button type="button" disabled={!cursors.length} onClick={turn(cursors.slice(0, -1))}>
          Previous page
        </button>
        <button type="button" disabled={!next || next === cursors.at(-1)} onClick={turn([...cursors, next!])}>
          Next page
        </button>
      </div>
    );
  return { cursor: cursors.at(-1), buttons };
}

/** The name after which the next page of the admin API begins, if this one is full. */
export const nextAfter = (names: string[], limit: number) => (names.length < limit ? null : names.at(-1));

const TYPING_PAUSE_MS = 200;

/** A field that reports its text once the user has stopped typing. */
export function Filter({ label, onText }: { label: string; onText: (text: string) => void }) {
  const [text, setText] = useState("");
  useEffect(() => {
    const timer = setTimeout(() => onText(text.trim()), TYPING_PAUSE_MS);
    return () => clearTimeout(timer);
  }, [text]);
  return (
    <div class="search">
      <Search aria-hidden />
      <input
        type="search"
        aria-label={label}
        placeholder={label}
        onInput={(event) => setText(event.currentTarget.value)}
      />
    </div>
  );
}
