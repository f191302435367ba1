// The rules for all JavaScript and TypeScript of the repository. They are here because this is its only npm package.
// `make lint` applies them to all files that .ci/lint/exempt.txt does not list.

import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";
import typescript from "typescript-eslint";

const WITHOUT_EXTENSION = "**/!(*.*)";

export default defineConfig(
  {
    files: ["**/*.{js,mjs,cjs,jsx,ts,mts,cts,tsx}", WITHOUT_EXTENSION],
    extends: [js.configs.recommended],
    languageOptions: { globals: { ...globals.browser, ...globals.node } },
    linterOptions: { reportUnusedDisableDirectives: "error" },
    rules: { eqeqeq: ["error", "smart"], "no-var": "error", "prefer-const": "error" },
  },
  { files: ["**/*.jsx"], languageOptions: { parserOptions: { ecmaFeatures: { jsx: true } } } },
  { files: ["**/*.{ts,mts,cts,tsx}"], extends: [typescript.configs.recommended] },
);
