// Builds the web UI into `dist/`. The output is committed so that building the server does not require Node.
import { createHash } from "node:crypto";
import { mkdir, readdir, readFile, writeFile } from "node:fs/promises";
import { fileURLToPath } from "node:url";
import { build } from "esbuild";

export const DIST = new URL("dist/", import.meta.url);

/** Returns a comment with the licence of each npm package that one of the bundled files belongs to. */
async function licenseNotices(paths) {
  const packages = new Set(paths.flatMap((path) => path.match(/node_modules\/((?:@[^/]+\/)?[^/]+)/)?.[1] ?? []));
  let text = "";
  for (const name of [...packages].sort()) {
    const directory = new URL(`node_modules/${name}/`, import.meta.url);
    const file = (await readdir(directory)).includes("LICENSE") ? "LICENSE" : "LICENSE.md";
    const license = (await readFile(new URL(file, directory), "utf8")).replaceAll("\r\n", "\n");
    text += `/*! The web UI includes the npm package "${name}", under the following licence.\n\n${license.trim()}\n*/\n`;
  }
  return Buffer.from(text);
}

/** Bundles the UI in memory and returns the contents of each output file by name. */
export async function buildFiles() {
  const resolve = (path) => fileURLToPath(new URL(path, import.meta.url));
  const { outputFiles, metafile } = await build({
    absWorkingDir: resolve("."),
    metafile: true,
    entryPoints: { app: resolve("src/main.tsx") },
    outdir: resolve("dist"),
    write: false,
    bundle: true,
    minify: true,
    format: "esm",
    target: ["es2022"],
    legalComments: "none",
    // `tsconfig.json` selects the automatic runtime for type checks. Its output repeats `children:` in most elements.
    tsconfigRaw: { compilerOptions: { jsx: "react", jsxFactory: "jsxElement", jsxFragmentFactory: "JsxFragment" } },
    inject: [resolve("src/jsx-factory.ts")],
  });
  const assets = new Map(outputFiles.map(({ path, contents }) => [path.split("/").pop(), Buffer.from(contents)]));
  assets.set("app.js", Buffer.concat([assets.get("app.js"), await licenseNotices(Object.keys(metafile.inputs))]));
  assets.set("icon.svg", await readFile(resolve("src/icon.svg")));
  // Add a content hash to each asset URL. The server computes the same hash and, if the two match, marks the response as
  // immutable.
  let html = await readFile(resolve("src/index.html"), "utf8");
  for (const [name, content] of assets) {
    const version = createHash("sha256").update(content).digest("hex").slice(0, 12);
    html = html.replace(`static/${name}`, `static/${name}?${version}`);
  }
  return assets.set("index.html", Buffer.from(html));
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  await mkdir(DIST, { recursive: true });
  for (const [name, content] of await buildFiles()) await writeFile(new URL(name, DIST), content);
}
