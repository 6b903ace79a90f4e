// Nested locks in a program that is compiled for several targets. argv: the folder of the TypeScript compiler, and the targets.

const { readFileSync } = require("node:fs");
const { Redis } = require("ioredis");
const { Locks } = require("lockgate");
const typescript = require(process.argv[2]);

function load(source, target) {
  const { outputText } = typescript.transpileModule(source, { compilerOptions: { target, module: "commonjs" } });
  const exported = {};
  new Function("exports", "require", outputText)(exported, require);
  return exported;
}

async function main() {
  const client = new Redis(Number(process.env.NODE_PORT));
  const locks = new Locks(client);
  const { compiled } = load("export const compiled = async (call) => await call();", "es2016");
  for (const target of process.argv.slice(3)) {
    console.log(target);
    const program = load(readFileSync("nesting.txt", "utf8"), target);
    await program.findDeadlocks(locks, compiled);
    await program.excludeTasksOfOneBlock(locks);
    await program.keepDetachedTasksApart(locks, target === "es2017" && !process.execArgv.includes("--no-async-stack-traces"));
  }
  client.disconnect();
}

main();
