# MongoDB. A replica set is dumped with its oplog, which makes the dump consistent across collections.
user=$(first_variable MONGO_INITDB_ROOT_USERNAME MONGODB_INITDB_ROOT_USERNAME MONGODB_ROOT_USER)
password=$(first_variable MONGO_INITDB_ROOT_PASSWORD MONGODB_INITDB_ROOT_PASSWORD MONGODB_ROOT_PASSWORD)

connect() {
    if [ "$password" ]; then
        scratch
        printf "password: '%s'\n" "$(printf %s "$password" | sed "s/'/''/g")" >"$work/login"
        set -- "$@" --username="${user:-root}" --authenticationDatabase=admin --config="$work/login"
    fi
    "$@" --host=127.0.0.1 --port="${MONGODB_PORT_NUMBER:-27017}"
}

probe() { connect mongodump --db=admin --collection=system.version --archive >/dev/null; }

backup() {
    scratch
    connect mongodump --db=local --collection=oplog.rs --out="$work" \
        --query='{"ts": {"$lt": {"$timestamp": {"t": 1, "i": 0}}}}'
    if [ -e "$work/local/oplog.rs.bson" ]; then set -- --oplog; else set --; fi
    connect mongodump --archive "$@"
}

load() { connect mongorestore --archive="$dump" --stopOnError --bypassDocumentValidation "$@"; }

# Replacing the user that is logged in ends its session before the indexes and the oplog are restored. So existing users
# are kept; but --oplogReplay allows no filter, and then they are replaced in a session of their own first.
restore() {
    if [ "$1" = --oplogReplay ]; then
        load --drop --nsInclude='admin.system.*' || probe
        load --drop --oplogReplay
    else
        load --drop --nsExclude='admin.system.*'
        load --nsInclude='admin.system.*'
    fi
}

# The first line selects the databases that the load changes. A revert leaves the others alone.
save() {
    [ "$1" != --oplogReplay ] || shift
    printf '%s\n' "$*"
    connect mongodump --archive
}

revert() {
    read -r databases <"$dump"
    tail -n +2 "$dump" >"$work/copy"
    dump=$work/copy
    # shellcheck disable=SC2086 # the name of a database has no spaces
    [ -z "$databases" ] || load --drop --nsExclude='admin.system.*' $databases
    load --drop --nsInclude='admin.system.*' || probe
}
