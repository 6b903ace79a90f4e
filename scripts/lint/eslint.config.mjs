import js from "@eslint/js";
import globals from "globals";
import typescript from "typescript-eslint";

export default [
  js.configs.recommended,
  { ignores: ["src/admin/page/**"], languageOptions: { globals: globals.node } },
  { files: ["src/admin/page/**"], languageOptions: { globals: globals.browser } },
  ...typescript.configs.recommendedTypeChecked.map((config) => ({ ...config, files: ["**/*.{ts,mts}"] })),
  { files: ["**/*.{ts,mts}"], languageOptions: { parserOptions: { projectService: true } } },
];
