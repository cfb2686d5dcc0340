# MongoDB. A replica set is dumped with its oplog, which makes the dump consistent across collections.

# Run one of MongoDB's tools with the address and the login. The password goes into a file, not into an argument.
connect() {
    if [ "$password" ]; then
        printf "password: '%s'\n" "$(printf %s "$password" | sed "s/'/''/g")" >"$work/login"
        set -- "$@" --username="${user:-root}" --authenticationDatabase=admin --config="$work/login"
    fi

    # With serverSelectionTimeoutMS in the URI instead, the tools keep waiting.
    # shellcheck disable=SC2086
    "$@" $tls --uri="mongodb://$address/?directConnection=true" --serverSelectionTimeout=10
}

# The smallest dump. It tests the login, and its header has the version of the database server.
dump_version() { connect mongodump --db=admin --collection=system.version --archive; }
probe() { dump_version >/dev/null; }

# A server that requires TLS closes other connections.
accepts() {
    reply=$(probe 2>&1) && return
    case $reply in *EOF* | *'unexpectedly closed'* | *'connection reset'*) [ -z "$tls" ] && use_tls && accepts ;; *) false ;; esac
}

# The server's certificate does not name the loopback address. It also serves as the client's.
use_tls() {
    certificate=$(option '[a-z]*[Cc]ertificateKeyFile:*')
    tls=--ssl$IFS--tlsInsecure${certificate:+$IFS--sslPEMKeyFile=$certificate}
}

# Add the configuration file and $MONGODB_EXTRA_FLAGS to $options. The options of the pod's spec come last, and win.
read_options() {
    flags=$(printf ' %s\n' "$MONGODB_EXTRA_FLAGS" | sed "s/=/ /g;s/ --/\\$IFS/g")
    options=$(sed 's/ #.*//' "$(option config-file)" 2>/dev/null || :)$IFS$flags$IFS$options
}

find_account() {
    user=${configured_user:-$(first_variable MONGO_INITDB_ROOT_USERNAME MONGODB_INITDB_ROOT_USERNAME MONGODB_ROOT_USER)}
    try_variables $configured_variable configured MONGO_INITDB_ROOT_PASSWORD MONGODB_INITDB_ROOT_PASSWORD \
        MONGODB_ROOT_PASSWORD MONGODB_INITIAL_PRIMARY_ROOT_PASSWORD && return

    user=$(first_variable MONGODB_BACKUP_USER)
    try_variables MONGODB_BACKUP_PASSWORD && return

    # The images ignore their variables if the data directory exists, and the server may then have no accounts.
    accepts
}

log_in() {
    first_program mongodump >/dev/null
    scratch
    read_options

    tls=
    case $(option tlsMode)$(option mode:) in *requireTLS*) use_tls ;; esac

    address=127.0.0.1:$(first_port "$(option 'port:*')" "$MONGODB_PORT_NUMBER" 27017)
    # The driver converts an address to lower case, also a socket's path.
    [ -z "$scratch_socket" ] || { cd "${scratch_socket%/*}" && address=.%2F${scratch_socket##*/}; }

    find_account || login_failed "and no password"
}

# Replacing the users can end the session, and change the password.
log_in_again() { tried=; find_account || login_failed "and no password"; }

# Only a dump lists the collections.
describe() {
    printf '%s\n' "$(dump_version | tr -cs '0-9a-z_.' ' ' | sed -n 's/.*server_version \([0-9.]*\).*/server mongod \1/p')"
    echo 'no further datasets'
}

# Not every image has a shell for MongoDB. An import of no documents does not create the collection again.
drop() { connect mongoimport --drop --db="${1%%.*}" --collection="${1#*.}" </dev/null; }

# Read $1 bytes of users from stdin. mongorestore replaces all users or none, so the live ones follow, and it passes
# over the duplicates among them.
replace_users() {
    users=$work/users/admin/system.users.bson
    head -c "$1" >"$work/restored"
    [ "$(wc -c <"$work/restored")" -eq "$1" ] || fail "the users arrived incomplete"

    for collection in system.version system.users; do
        connect mongodump --db=admin --collection="$collection" --out="$work/users" </dev/null
    done
    cat "$users" >>"$work/restored"
    mv "$work/restored" "$users"

    connect mongorestore --drop --dir="$work/users" </dev/null

    # If mongorestore has ended its own session, it has left its copy of the users.
    log_in_again </dev/null
    drop admin.tempusers
}

# Set $oplog to the option of mongodump for a member of a replica set. Only such a server has an oplog.
# This query matches no entry, but creates a file if the oplog exists.
find_oplog() {
    connect mongodump --db=local --collection=oplog.rs --out="$work" \
        --query='{"ts": {"$lt": {"$timestamp": {"t": 1, "i": 0}}}}'
    if [ -e "$work/local/oplog.rs.bson" ]; then oplog=--oplog; else oplog=; fi
}

role() {
    find_oplog
    if [ "$oplog" ]; then echo peer; else echo primary; fi
}

backup() {
    find_oplog
    if [ "$oplog" ]; then set -- "$oplog"; else set --; fi

    connect mongodump --archive "$@"
}

# mongorestore passes over a duplicate _id: a dump can have a document twice, and --drop spares system.js.
load() { connect mongorestore --archive="$dump" --bypassDocumentValidation "$@"; }

# Load, and set $failure to mongorestore's reason if the server has refused something.
try_load() {
    load --drop "$@" 2>"$work/log" && return

    failure=$(sed -n 's/^[^ ]*[[:space:]]Failed: //p' "$work/log" | tail -n 1)
    code=$(printf %s "$failure" | grep -aoE '\([A-Z][A-Za-z0-9]+\)|E11000' | head -n 1)
    [ "$code" ] && probe || { tail -n 3 "$work/log" >&2; exit 1; }
    return 1
}

# mongorestore stops at the first collection that is refused, so start again without it.
load_collections() {
    set -- --nsExclude='admin.system.*'
    until try_load "$@"; do
        collection=${failure%%: *}
        excluded=--nsExclude=$(printf %s "$collection" | sed 's/[*\\]/\\&/g')

        case $failure in
        *'error creating indexes'*) item="indexes of $collection" ;;
        *) item="collection $collection" ;;
        esac

        # Give up if the collection is excluded already.
        case $IFS$*$IFS in *"$IFS$excluded$IFS"*) tail -n 3 "$work/log" >&2; exit 1 ;; esac

        refuse "$item: $code"
        set -- "$@" "$excluded"
    done
}

# Replacing the user that is logged in ends its session before the indexes and the oplog are restored. So existing users
# are kept; but --oplogReplay allows no filter, and then they are replaced in a session of their own first.
restore() {
    if [ "$1" = --oplogReplay ]; then
        load --drop --nsInclude='admin.system.*' || :
        log_in_again
        try_load --oplogReplay || { refuse "the writes during the dump: $code"; load_collections; }
    else
        load --nsInclude='admin.system.*' || { probe; refuse 'the users and roles'; }
        load_collections
    fi
}

# The first line selects the databases that the load changes. A revert leaves the others alone.
save() {
    [ "$1" != --oplogReplay ] || shift
    printf '%s ' "$@"
    echo
    connect mongodump --archive
}

saved_nothing() {
    grep -aq 'done dumping' "$work/errors" &&
        ! grep -a 'done dumping' "$work/errors" | grep -aqvE '^[^ ]*done dumping `?(admin\.system|config)\.|\(0 documents\)$'
}

revert() {
    databases=$(head -n 1 "$dump" | tr ' ' '\n') # the name of a database has no spaces
    tail -n +2 "$dump" >"$work/copy"
    dump=$work/copy

    # shellcheck disable=SC2086
    [ -z "$databases" ] || load --drop --nsExclude='admin.system.*' $databases
    load --drop --nsInclude='admin.system.*' || log_in_again
}

serve() {
    exec mongod --dbpath="$work" --bind_ip="$scratch_socket" --nounixsocket --wiredTigerCacheSizeGB=0.25 --quiet \
        --setParameter=ttlMonitorEnabled=false --setParameter=diagnosticDataCollectionEnabled=false
}
