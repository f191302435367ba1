// Bundles the console into dist/. node/build.rs runs this in a copy of the sources, and embeds the result. Types are
// not checked here, because they come from the program's OpenAPI document.

import { build } from "esbuild";
import { mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { gzipSync } from "node:zlib";

const { outputFiles, metafile } = await build({
  entryPoints: { app: "src/main.tsx", style: "src/style.css" },
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: ["es2022", "chrome111", "firefox115", "safari16.4"],
  loader: { ".woff2": "file" },
  assetNames: "[name]",
  legalComments: "none",
  metafile: true,
  write: false,
});

/** The licences of the libraries of which something is in the bundle. */
function licences() {
  const inputs = Object.values(metafile.outputs).flatMap((output) => Object.keys(output.inputs));
  const folders = inputs.map((path) => /^.*node_modules\/(@[^/]+\/)?[^/]+/.exec(path)?.[0]).filter(Boolean);
  return [...new Set(folders)].sort().map((folder) => {
    const { name, version } = JSON.parse(readFileSync(`${folder}/package.json`, "utf8"));
    const file = readdirSync(folder).find((name) => /^licen[cs]e/i.test(name));
    return `${name} ${version}\n\n${readFileSync(`${folder}/${file}`, "utf8")}\n\n`;
  });
}

const files = new Map(outputFiles.map(({ path, contents }) => [basename(path), Buffer.from(contents)]));
for (const name of ["index.html", "icon.svg"]) files.set(name, readFileSync(`src/${name}`));
files.set("licences.txt", Buffer.from(licences().join("")));
for (const name of ["app.js", "style.css"]) files.set(`${name}.gz`, gzipSync(files.get(name), { level: 9 }));

rmSync("dist", { recursive: true, force: true });
mkdirSync("dist");
for (const [name, content] of files) writeFileSync(`dist/${name}`, content);
