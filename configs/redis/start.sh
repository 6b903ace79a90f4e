#!/bin/sh
# Starts one of several servers that watch over one another:   start.sh redis | start.sh sentinel
#
#   SELF             the name by which the others reach this one
#   FIRST            the Redis that is the master as long as no Sentinel names one
#   SENTINELS        the names of the Sentinels
#   REDIS_PASSWORD   of all of them; it can be changed by restarting them all, in any order
#
# A Redis that comes back asks the Sentinels first, so that a master of the past does not take writes again.
set -eu
: "${SELF:?}" "${FIRST:?}" "${SENTINELS:?}" "${REDIS_PASSWORD:?}"
here=$(dirname "$0")
export REDISCLI_AUTH="$REDIS_PASSWORD"
# A Sentinel writes down what it knows, and goes on with that.
state=/data/sentinel.conf
# As the first process of a container, a shell ignores signals that it has no handler for.
trap 'exit 143' TERM INT

# The password as configuration files and the input of redis-cli want it.
escaped=$(printf %s "$REDIS_PASSWORD" | sed 's/[\\"]/\\&/g')
password="\"$escaped\""

# Sets `master` to the one that a Sentinel names, or fails. Sets `refused` if a Sentinel has another password.
ask_sentinels() {
    refused=""
    for sentinel in $SENTINELS; do
        [ "$sentinel" != "$SELF" ] || continue
        answer=$(timeout 2 redis-cli -h "$sentinel" -p 26379 SENTINEL get-master-addr-by-name main 2>/dev/null | head -n 1)
        case "$answer" in
            NOAUTH*) refused=$sentinel ;;
            "" | *" "*) ;;
            *) master=$answer; return ;;
        esac
    done
    return 1
}

# FIRST is only a guess once there may have been a failover. So a Redis that has run before gives the Sentinels time to start, and
# every Redis waits for Sentinels that do not have its password yet.
await_master() {
    deadline=$(date +%s)
    [ ! -d /data/appendonlydir ] && [ ! -f /data/appendonly.aof ] || deadline=$((deadline + 30))
    until ask_sentinels; do
        if [ -n "$refused" ]; then
            echo "start.sh: $refused refuses REDIS_PASSWORD; restart the Sentinels with it" >&2
        elif [ "$(date +%s)" -ge "$deadline" ]; then
            return
        fi
        sleep 1
    done
}

# tell PORT COMMANDS NAME…: a server that is down or refuses them gets the new password at its own restart.
tell() {
    port=$1 commands=$2
    shift 2
    for name in "$@"; do
        [ "$name" != "$SELF" ] || continue
        printf '%s\n' "$commands" | env -u REDISCLI_AUTH timeout 2 redis-cli -h "$name" -p "$port" >/dev/null 2>&1 &
    done
    wait
}

# Servers that restart one by one with a new password would form two groups that cannot log in to each other, each with a master.
# So the first Sentinel to restart lets all others accept the new password beside the old one, and then lets them send it.
# shellcheck disable=SC2086 # Lists of names.
share_password() {
    old=$(sed -n 's/^sentinel auth-pass main //p' "$state")
    [ "$old" != "$password" ] && [ "$old" != "$REDIS_PASSWORD" ] || return 0
    servers=$(awk '$1 == "sentinel" && ($2 == "monitor" || $2 == "known-replica") { gsub(/"/, ""); print $4 }' "$state")
    accept=$(printf 'AUTH %s\nACL SETUSER default ">%s"' "$old" "$escaped")
    tell 6379 "$accept" $servers
    tell 26379 "$accept" $SENTINELS
    tell 6379 "$(printf 'AUTH %s\nCONFIG SET masterauth %s' "$password" "$password")" $servers
    tell 26379 "$(printf 'AUTH %s\nSENTINEL SET main auth-pass %s\nSENTINEL CONFIG SET sentinel-pass %s' "$password" "$password" "$password")" $SENTINELS
}

master=$FIRST
case "${1:-}" in
    redis)
        await_master
        # By standard input, because others can read a command line.
        more=$(mktemp)
        {
            printf 'requirepass %s\nmasterauth %s\n' "$password" "$password"
            printf 'replica-announce-ip %s\n' "$SELF"
            [ "$master" = "$SELF" ] || printf 'replicaof %s 6379\n' "$master"
        } >"$more"
        exec <"$more"
        rm "$more"
        exec redis-server "$here/redis.conf" --dir /data -
        ;;
    sentinel)
        umask 077
        if [ -s "$state" ]; then
            share_password
            # The Sentinel also stores the password's hash, in the line of the default user.
            grep -vE '^(requirepass|user default|sentinel sentinel-pass|sentinel auth-pass main) ' "$state" >"$state.new"
        else
            ask_sentinels || true
            {
                cat "$here/sentinel.conf"
                printf 'dir /data\nsentinel announce-ip %s\n' "$SELF"
                printf 'sentinel monitor main %s 6379 2\n' "$master"
                printf 'sentinel down-after-milliseconds main 5000\nsentinel failover-timeout main 30000\n'
                printf 'sentinel parallel-syncs main 1\n'
            } >"$state.new"
        fi
        printf 'requirepass %s\nsentinel sentinel-pass %s\nsentinel auth-pass main %s\n' "$password" "$password" "$password" >>"$state.new"
        mv "$state.new" "$state"
        exec redis-server "$state" --sentinel
        ;;
    *)
        echo "start.sh: say redis or sentinel" >&2
        exit 2
        ;;
esac
