#!/bin/bash
# Lets the Sentinels make another Redis the master, on purpose, and says what locks see of it:
#
#   configs/redis/failover-drill.sh [--user USER] [--prefix PREFIX] SENTINEL[:PORT] LOCKGATE[:PORT] [MASTER]
#
# A lock that is taken before has to stand after it, under the same fencing token, and the next lock needs a greater one. REDISCLI_AUTH
# is the password of USER (default) on both. The drill's keys start with PREFIX; choose one that the user in Lockgate's upstream URL
# may write. MASTER is the name that the Sentinels have for it (main). Run it when few clients are there, and often.
set -euo pipefail
usage() { sed -n '2,8s/^# \{0,1\}//p' "$0" >&2; exit 2; }

login=() prefix=""
while [ $# -ge 2 ]; do
    case "$1" in
        --user) login=(--user "$2") ;;
        --prefix) prefix=$2 ;;
        -*) usage ;;
        *) break ;;
    esac
    shift 2
done
[ $# -ge 2 ] || usage

sentinel=$1 lockgate=$2 master=${3:-main}
ask() {
    local place=$1 port=$2
    shift 2
    case "$place" in *:*) port=${place##*:} ;; esac
    timeout 5 redis-cli -h "${place%:*}" -p "$port" "${login[@]}" "$@" 2>&1 | tr -d '\r' |
        # A server without a password answers all the same.
        sed '/^AUTH failed: .*without any password configured/d'
}
sentinel() { ask "$sentinel" 26379 SENTINEL "$@" || true; }
lockgate() { ask "$lockgate" 7379 "$@" || true; }
is_fence() { [[ "$1" =~ ^[0-9]{10,}$ ]]; }
is_address() { [[ "$1" =~ ^[^\ ]+\ [0-9]+$ ]]; }
now_ms() { date +%s%3N; }
die() { echo "failover-drill.sh: $*" >&2; exit 1; }

owner=drill-$$ held=${prefix}lockgate-drill:held:$$ tried=${prefix}lockgate-drill:tried:$$
before=$(sentinel get-master-addr-by-name "$master" | paste -sd ' ')
is_address "$before" || die "$sentinel names no master '$master': $before"
fence=$(lockgate LOCK.ACQUIRE "$held" "$owner" TTL 600000)
is_fence "$fence" || die "no lock from $lockgate: $fence"
trap 'lockgate LOCK.RELEASE "$held" "$owner" >/dev/null' EXIT
# The replicas have it.
lockgate WAIT 1 5000 >/dev/null

# Shortly after another failover, the Sentinel is still busy with it or has not heard from the replicas yet.
for _ in $(seq 150); do
    said=$(sentinel failover "$master")
    case "$said" in INPROG* | NOGOODSLAVE*) sleep 0.2 ;; *) break ;; esac
done
[ "$said" = OK ] || die "the Sentinel does not begin: $said"
began=$(now_ms) longest=0 last=$began after=$before
while [ $(($(now_ms) - began)) -lt 60000 ]; do
    if is_fence "$(lockgate LOCK.ACQUIRE "$tried" "$owner" TTL 10000)"; then
        now=$(now_ms)
        [ $((now - last)) -le "$longest" ] || longest=$((now - last))
        last=$now
        # The new master is known, and locks have been granted for a second since.
        if [ "$after" != "$before" ]; then
            [ $((now - changed)) -lt 1000 ] || break
        else
            after=$(sentinel get-master-addr-by-name "$master" | paste -sd ' ')
            is_address "$after" || after=$before
            changed=$now
        fi
    fi
    sleep 0.05
done
[ "$after" != "$before" ] || die "after a minute the master is still $before"
[ $((last - changed)) -ge 1000 ] || die "no locks from the new master, $after, within a minute"

[ "$(lockgate LOCK.ACQUIRE "$held" "$owner" TTL 600000)" = "$fence" ] || die "the lock that was held is lost"
lockgate LOCK.RELEASE "$tried" "$owner" >/dev/null
next=$(lockgate LOCK.ACQUIRE "$tried" "$owner" TTL 10000)
[ "$next" -gt "$fence" ] || die "a fencing token of $next after $fence"
lockgate LOCK.RELEASE "$tried" "$owner" >/dev/null
echo "from ${before/ /:} to ${after/ /:}: no lock was granted for $longest ms at most; the held one stands, and tokens grow"
