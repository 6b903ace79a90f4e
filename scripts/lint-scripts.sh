#!/usr/bin/env bash
# Lints the Python, JavaScript, TypeScript, Lua and PHP files that are not listed in scripts/lint/exempt.txt, and type-checks the TypeScript and
# the Python that is no test or is in tests/peers, tests/dist or the package `servers`. Then lints the Go modules and the Java driver.
# The linters are installed when a file first needs them.
# shellcheck source=scripts/lib-drivers.sh
source "$(dirname "$0")/lib-drivers.sh"

TOOLS=${CARGO_TARGET_DIR:-target}/lint-tools
STATICCHECK_VERSION=v0.8.2

files=$(git ls-files --cached --others --exclude-standard | grep -vxFf scripts/lint/exempt.txt) ||
    die "could not list the files to lint; this needs a git checkout"

python=() typed=() javascript=() lua=() php=()
while IFS= read -r file; do
    [ -f "$file" ] || continue
    case "$file" in
        *.js | *.mjs | *.cjs | *.ts | *.mts) javascript+=("$file") ;;
        *.lua) lua+=("$file") ;;
        *.php) php+=("$file") ;;
        *)
            if [[ $file == *.py ]] || head -n 1 "$file" | grep -aq '^#!.*python'; then
                python+=("$file")
                [[ $file == tests/* && $file != tests/dist/* || $file == clients/* || $file == bench/*.py ]] || typed+=("$file")
            fi
            ;;
    esac
done <<<"$files"

if [ ${#python[@]} -gt 0 ]; then
    need_venv "$TOOLS/python" scripts/lint/requirements.txt
    "$TOOLS/python/bin/ruff" check --no-cache --target-version py315 "${python[@]}"
    for file in "${typed[@]}"; do
        MYPYPATH=bench:tests/clients/python "$TOOLS/python/bin/mypy" --strict --follow-imports=silent --cache-dir "$TOOLS/mypy-cache" "$file"
    done
    MYPYPATH=bench:tests/clients/python "$TOOLS/python/bin/mypy" --strict --follow-imports=silent --cache-dir "$TOOLS/mypy-cache" bench/benchmarks bench/harness
    "$TOOLS/python/bin/mypy" --strict --cache-dir "$TOOLS/mypy-cache" clients/python/src
    MYPYPATH=tests/clients/python "$TOOLS/python/bin/mypy" --strict --follow-imports=silent --scripts-are-modules \
        --cache-dir "$TOOLS/mypy-cache" tests/peers/*.py tests/peers/plugins/*.py tests/peers/bin/* tests/clients/python/servers/*.py
fi

if [ ${#javascript[@]} -gt 0 ]; then
    need_node_modules scripts/lint
    need_node_modules clients/typescript
    clients/typescript/node_modules/.bin/tsc --project clients/typescript --noEmit
    scripts/lint/node_modules/.bin/eslint --max-warnings 0 --config scripts/lint/eslint.config.mjs "${javascript[@]}"
fi

if [ ${#lua[@]} -gt 0 ]; then
    have luacheck || apt_install lua-check
    luacheck --quiet --std lua51 --read-globals redis KEYS ARGV cjson --max-line-length 150 -- "${lua[@]}"
fi

for file in "${php[@]}"; do
    have php || apt_install php-cli
    php --syntax-check "$file"
done

need_go
staticcheck=$(realpath -m "$TOOLS/staticcheck-$STATICCHECK_VERSION")/staticcheck
[ -x "$staticcheck" ] || GOBIN=$(dirname "$staticcheck") go install "honnef.co/go/tools/cmd/staticcheck@$STATICCHECK_VERSION"
# The gofmt on the PATH can be older than the toolchain that go.mod selects.
gofmt=$(go -C "$GO_DRIVER" env GOROOT)/bin/gofmt
for module in clients/go clients/go/lockgateotel tests/clients/go-package "$GO_DRIVER"; do
    unformatted=$("$gofmt" -d "$module" 2>&1) || die "gofmt: $unformatted"
    [ -z "$unformatted" ] || die "gofmt: $unformatted"
    go -C "$module" vet ./...
done
for module in clients/go clients/go/lockgateotel; do
    (cd "$module" && "$staticcheck" ./...)
done

need_maven
# pom.xml gives javac -Xlint:all -Werror. PMD uses the rules that come with its Maven plugin.
maven "$(realpath -m "$TOOLS/java")" compile pmd:check
