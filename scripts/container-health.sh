#!/bin/bash
# The health check of the container image: `lockgate ping` with these arguments, at the address of the server in the container.
# A container that runs another command instead of a server, such as `lockgate exec`, has nothing to ping and is healthy.
set -u

is_job=""
for file in /proc/[0-9]*/cmdline; do
    mapfile -d '' words 2>/dev/null <"$file" || continue
    [[ ${words[0]:-} == lockgate || ${words[0]:-} == */lockgate ]] || continue
    command=serve
    flags=()
    # Flags can stand before the command.
    for ((at = 1; at < ${#words[@]}; at++)); do
        case ${words[at]} in
            --config=* | --listen=*) flags+=("${words[at]}") ;;
            --config | --listen) flags+=("${words[at]}" "${words[++at]:-}") ;;
            --admin | --default-db | --fair | --upstream) ((++at)) ;;
            serve | -*) ;;
            *) command=${words[at]}; break ;;
        esac
    done
    case $command in
        # LOCKGATE_CONNECT would send the ping to another node.
        serve) exec env -u LOCKGATE_CONNECT lockgate ping "${flags[@]}" "$@" ;;
        ping) ;;
        *) is_job=1 ;;
    esac
done
[ -n "$is_job" ] || exec lockgate ping "$@"
