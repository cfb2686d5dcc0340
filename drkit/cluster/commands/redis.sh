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
    case $reply in "$expected"*) ;; *) fail "$1: $reply" ;; esac
}

probe() {
    expect PONG ping
    if has cluster_enabled:1; then fail "cluster mode is not supported"; fi
    cli info keyspace
}

backup() {
    scratch
    cli --rdb "$work/dump" >&2
    cat "$work/dump"
}

# A server with an append-only file ignores a copied snapshot. So a temporary server loads the snapshot, and the real
# one replicates from it, which needs no restart.
restore() {
    has role:master || has master_host:127.0.0.1 || fail "the server is a replica"
    server=$(first_program valkey-server redis-server)
    source_port=$((20000 + $$ % 10000))
    {
        printf '%s\n' 'bind 127.0.0.1' "port $source_port" "dir \"$work\"" 'dbfilename dump' 'save ""' \
            'repl-diskless-sync yes' 'repl-diskless-sync-delay 0'
        cli config get databases | sed -n '2s/^./databases &/p'
        cli config get masterauth | sed -n -e 's/["\\]/\\&/g' -e '2s/..*/requirepass "&"/p'
        cli module list | sed -n 's|^/|loadmodule /|p'
    } >"$work/config"
    "$server" "$work/config" >"$work/log" 2>&1 &
    source=$!
    undo() { cli replicaof no one; kill -9 "$source"; wait; }
    until grep -qs 'Ready to accept' "$work/log"; do tick; done
    expect OK replicaof 127.0.0.1 "$source_port"
    until has master_link_status:up; do tick; done
    expect OK replicaof no one
    until has aof_rewrite_scheduled:0 && has aof_rewrite_in_progress:0; do tick; done
    has aof_last_bgrewrite_status:ok || fail "the server cannot write its append-only file"
}

ticks=0
tick() {
    ticks=$((ticks + 1))
    if [ "$ticks" -gt 1800 ] || ! kill -0 "$source"; then fail "cannot load the snapshot: $(tail -n 5 "$work/log")"; fi
    sleep 1
}
