// Loads the data of a page, and keeps it up to date.
//
// Invariant: data that could not be renewed is marked as old and loses its colours, so that it never looks healthy.

import { useLayoutEffect, useState } from "preact/hooks";
import { RequestError } from "../api/errors";
import { clock } from "../format";
import { type Child, Failure } from "./basics";

const RETRY_MS = 5000;
const loaders = new Set<() => Promise<void>>();

/** Loads everything on the page again, after a change. */
export const refresh = async () => void (await Promise.all([...loaders].map((load) => load())));

/** `at` is when `data` was loaded. */
export type Loaded<T> = { data?: T; at?: number; error?: unknown };

type Source<T> = {
  load: () => Promise<T>;
  /** The pause between two loads, in milliseconds. 0: only after changes. */
  every?: number | ((data: T) => number);
  /** The values that `load` depends on. */
  inputs?: unknown[];
};

export function useLive<T>({ load, every = 0, inputs = [] }: Source<T>) {
  const [state, setState] = useState<Loaded<T>>({});
  useLayoutEffect(() => {
    let [timer, latest] = [0, 0];
    const run = async () => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", run);
      const own = ++latest;
      let pause = RETRY_MS;
      try {
        const data = await load();
        if (own !== latest) return;
        setState({ data, at: Date.now() });
        pause = typeof every === "number" ? every : every(data);
      } catch (error) {
        if (own !== latest) return;
        if (!(error instanceof RequestError)) console.error(error);
        setState((old) => ({ ...old, error }));
      }
      const next = () => (document.hidden ? document.addEventListener("visibilitychange", run) : run());
      if (pause) timer = setTimeout(next, pause);
    };
    loaders.add(run);
    run();
    return () => {
      latest++;
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", run);
      loaders.delete(run);
    };
  }, inputs);
  return state;
}

type View<T> = { children: (data: T) => Child };

export function Shown<T>({ of: { data, at, error }, children }: { of: Loaded<T> } & View<T>) {
  if (at === undefined && !error) return <div class="loading" role="progressbar" aria-label="Loading" />;
  return (
    <>
      {error !== undefined && (
        <div class="notice">
          <Failure error={error} />
          {at && <p>Below is the state of {clock(at)}.</p>}
        </div>
      )}
      {at && <div class={error ? "stack old" : "stack"}>{children(data as T)}</div>}
    </>
  );
}

export const Live = <T,>({ children, ...source }: Source<T> & View<T>) => (
  <Shown of={useLive(source)} children={children} />
);
