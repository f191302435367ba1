// Light or dark: as the system says, unless the user has chosen the other one.

import { useEffect, useState } from "preact/hooks";

const CHOICE = "meridian-theme";
const system = matchMedia("(prefers-color-scheme: dark)");
const ofSystem = () => (system.matches ? "dark" : "light");
const current = () => localStorage.getItem(CHOICE) ?? ofSystem();

function apply() {
  document.documentElement.dataset.theme = current();
  dispatchEvent(new Event(CHOICE));
}

export function followTheme() {
  system.addEventListener("change", apply);
  apply();
}

export function switchTheme() {
  const next = current() === "dark" ? "light" : "dark";
  if (next === ofSystem()) localStorage.removeItem(CHOICE);
  else localStorage.setItem(CHOICE, next);
  apply();
}

export function useTheme() {
  const [theme, setTheme] = useState(current);
  useEffect(() => {
    const changed = () => setTheme(current());
    addEventListener(CHOICE, changed);
    return () => removeEventListener(CHOICE, changed);
  }, []);
  return theme;
}
