# An SQLite database, through the online backup API, which respects the application's locks and its write-ahead log.
# The first argument of each function is the database file. Without the program sqlite3, Python's module does the work.
tool=$(first_program sqlite3 python3)
read_schema='SELECT count(*) FROM sqlite_master'

# Copy the database $1 to $2. The statuses 5 and 6 are SQLITE_BUSY and SQLITE_LOCKED.
copy_with_python() {
    "$tool" -c 'import sqlite3, sys
def give_up(status, *_):
    if status in (5, 6): sys.exit("database is locked")
source, target = (sqlite3.connect(path, timeout=60) for path in sys.argv[1:])
source.backup(target, progress=give_up)
target.close()' "$1" "$2"
}

probe() { [ -d "${1%/*}/" ] || fail "directory ${1%/*} not found"; }

take_snapshot() {
    case $tool in
    # Without the read transaction, each write of the application would restart the copy.
    */sqlite3) "$tool" -bail "$1" '.timeout 60000' "BEGIN; $read_schema" ".backup '$work/snapshot'" >/dev/null ;;
    *) copy_with_python "$1" "$work/snapshot" ;;
    esac
}

is_locked() { case $(query "$1" "$read_schema" 2>&1) in *'database is locked'*) ;; *) false ;; esac; }
checksums() { for suffix in '' -wal -journal; do [ ! -e "$1$suffix" ] || md5sum <"$1$suffix" || return; done; }

# With locking_mode = EXCLUSIVE, the application never releases its lock. Files that have not changed while they were
# copied are what a crash would leave, and SQLite recovers from that.
copy_locked() {
    file=$(readlink -f "$1") || return
    for _ in 1 2 3 4 5; do
        before=$(checksums "$file") && copy_files "$file" "$work/locked" && [ "$before" = "$(checksums "$file")" ] &&
            [ "$before" = "$(checksums "$work/locked")" ] && return
        sleep 1
    done
    return 1
}

backup() {
    [ -s "$1" ] || fail "$1 is missing or empty"

    scratch
    if is_locked "$1" && copy_locked "$1"; then set -- "$work/locked"; fi
    take_snapshot "$1"
    rm -f "$work/locked"

    cat "$work/snapshot"
    rm "$work/snapshot"
}

query() {
    case $tool in
    */sqlite3) "$tool" -bail -noheader -list "$1" '.timeout 5000' "$2" ;;
    *) "$tool" -c 'import sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
for statement in sys.argv[2].split(";"):
    for row in database.execute(statement): print(*row)' "$1" "$2" ;;
    esac
}

# A database with a write-ahead log accepts only pages of its own size. It can leave that mode unless it is in use.
match_page_size() {
    [ -s "$1" ] && [ "$(query "$1" 'PRAGMA journal_mode')" = wal ] || return 0

    page_size=$(query "$1" 'PRAGMA page_size')
    [ "$page_size" != "$(query "$dump" 'PRAGMA page_size')" ] || return 0

    query "$1" 'PRAGMA journal_mode = DELETE' ||
        query "$dump" "PRAGMA journal_mode = DELETE; PRAGMA page_size = $page_size; VACUUM"
}

is_damaged() {
    [ -s "$1" ] || return 1
    message=$(query "$1" "$read_schema" 2>&1)
    case $message in *'file is not a database'* | *'disk image is malformed'* | *'malformed database schema'*) ;; *) return 1 ;; esac
}

# Copy a database with its logs, and remove those that only the destination has.
copy_files() {
    rm -f "$2-wal" "$2-shm" "$2-journal"
    for suffix in '' -wal -journal; do
        [ ! -e "$1$suffix" ] || cp -p "$1$suffix" "$2$suffix"
    done
}

# The file keeps its owner and mode.
empty() { rm -f "$1-wal" "$1-shm" "$1-journal"; : >"$1"; }

# The application may run as another user than the container's commands.
create() {
    mkdir -p "${1%/*}/"
    empty "$1"
    chown "$(stat -c %u:%g "${1%/*}/")" "$1" || :
}

# The load is one transaction, so an error changes nothing. A signal (status above 128) can arrive after the commit.
restore() {
    unchanged=yes
    [ -e "$1" ] || create "$1"

    if is_damaged "$1"; then
        copy_files "$1" "$1.drkit-damaged"
        warn "$1 was damaged, and is kept as $1.drkit-damaged"
        unchanged=
        empty "$1"
    fi

    match_page_size "$1"

    unchanged_so_far=$unchanged
    unchanged=
    case $tool in
    */sqlite3) "$tool" -bail "$1" '.timeout 60000' ".restore '$dump'" ;;
    *) copy_with_python "$dump" "$1" ;;
    esac || { [ $? -gt 128 ] || unchanged=$unchanged_so_far; exit 1; }
}

# An empty or damaged database has no dump, so only that word is saved. revert recreates the state from it.
save() {
    if [ ! -s "$1" ]; then echo empty; elif is_damaged "$1"; then echo damaged; else backup "$1"; fi
}

revert() {
    case $(head -c 7 "$dump") in
    empty) empty "$1" ;;
    damaged) is_damaged "$1" || copy_files "$1.drkit-damaged" "$1" ;;
    *) restore "$1" ;;
    esac
}
