// The functions that the bundler compiles JSX to. `build.mjs` imports them into every module.
export { h as jsxElement, Fragment as JsxFragment } from "preact";
