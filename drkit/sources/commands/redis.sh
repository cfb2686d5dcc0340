# Redis and Valkey.
password=$(first_variable REDISCLI_AUTH VALKEYCLI_AUTH REDIS_PASSWORD VALKEY_PASSWORD)
[ -z "$password" ] || export REDISCLI_AUTH="$password"
client=$(first_program valkey-cli redis-cli)
port=$(first_variable REDIS_PORT_NUMBER VALKEY_PORT_NUMBER REDIS_PORT VALKEY_PORT)
# Kubernetes sets REDIS_PORT to a URL if a Service is called redis.
case $port in '' | *[!0-9]*) port=6379 ;; esac

cli() { "$client" -h 127.0.0.1 -p "$port" "$@" </dev/null; }
has() { cli info | grep -q "^$1"; }
expect() {
    expected=$1; shift
    reply=$(cli "$@")
    case $reply in "$expected"*) ;; *) printf '%s\n' "$reply" >&2; fail "the server refused $1" ;; esac
}

probe() {
    expect PONG ping
    if has cluster_enabled:1; then fail "cluster mode is not supported"; fi
    cli info keyspace
}

backup() {
    scratch
    cli --rdb "$work/snapshot" >&2
    cat "$work/snapshot"
    rm "$work/snapshot"
}

# A server with an append-only file ignores a copied snapshot. So a temporary server loads the snapshot, and the real
# one replicates from it, which needs no restart.
restore() {
    unchanged=yes ticks=0
    has role:master || has master_host:127.0.0.1 || fail "the server is a replica"
    server=$(first_program valkey-server redis-server)
    source_port=$((20000 + $$ % 10000))
    {
        printf '%s\n' 'bind 127.0.0.1' "port $source_port" "dir \"${dump%/*}\"" "dbfilename ${dump##*/}" \
            'save ""' 'repl-diskless-sync yes' 'repl-diskless-sync-delay 0'
        cli config get databases | sed -n '2s/^./databases &/p'
        cli config get masterauth | sed -n -e 's/["\\]/\\&/g' -e '2s/..*/requirepass "&"/p'
        # Without CONFIG, the password that the server will send is unknown. EXISTS takes any arguments.
        cli config get masterauth | grep -qx masterauth || printf 'rename-command %s\n' 'AUTH ""' 'EXISTS AUTH'
        cli module list | sed -n 's|^/|loadmodule /|p'
    } >"$work/config"
    : >"$work/log"
    "$server" "$work/config" >"$work/log" 2>&1 9>&- &
    source=$!
    read -r shell _ </proc/self/stat
    until grep -qs 'Ready to accept' "$work/log"; do tick; done
    unchanged=
    replicate || { unchanged=yes; fail "the server does not replicate from a temporary server: see its log"; }
    until has master_link_status:up; do tick; done
    expect OK replicaof no one
    until has aof_rewrite_scheduled:0 && has aof_rewrite_in_progress:0; do tick; done
    has aof_last_bgrewrite_status:ok || fail "the server cannot write its append-only file"
}

replicate() {
    reply=$(cli replicaof 127.0.0.1 "$source_port")
    case $reply in OK*) ;; *) printf '%s\n' "$reply" >&2; return 1 ;; esac
    deadline=$((ticks + 20))
    until grep -q 'asks for synchronization' "$work/log"; do
        [ "$ticks" -lt "$deadline" ] || return 1
        tick
    done
}

source=
undo() {
    [ "$source" ] || return 0
    cli replicaof no one
    # The shell may have reaped the server, and its id may be in use again.
    if grep -q "^PPid:.$shell\$" "/proc/$source/status"; then
        # Its child, which sends the snapshot, must not be left to PID 1.
        while grep -qs "^PPid:.$source\$" $(set +f; echo /proc/[0-9]*/status); do sleep 1; done
        kill -9 "$source"
    fi
    wait
    source=
}

tick() {
    ticks=$((ticks + 1))
    if [ "$ticks" -gt 1800 ] || ! kill -0 "$source"; then
        tail -n 5 "$work/log" >&2
        fail "cannot load the snapshot"
    fi
    sleep 1
}
