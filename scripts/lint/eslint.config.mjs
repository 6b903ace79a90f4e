import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { ignores: ["src/admin/page/**"], languageOptions: { globals: globals.node } },
  { files: ["src/admin/page/**"], languageOptions: { globals: globals.browser } },
];
