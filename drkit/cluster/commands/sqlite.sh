# An SQLite database, through the online backup API, which respects the application's locks and its write-ahead log.
tool=$(first_program sqlite3 python3)

copy_with_python() {
    "$tool" -c 'import sqlite3, sys
def give_up(status, *_):
    if status in (5, 6): sys.exit("database is locked")
source, target = (sqlite3.connect(path, timeout=60) for path in sys.argv[1:])
source.backup(target, progress=give_up)
target.close()' "$1" "$2"
}

probe() { [ -d "${1%/*}/" ] || fail "directory ${1%/*} not found"; }

backup() {
    [ -s "$1" ] || fail "$1 is missing or empty"
    scratch
    case $tool in
    # Without the read transaction, each write of the application would restart the copy.
    */sqlite3) "$tool" -bail "$1" '.timeout 60000' 'BEGIN; SELECT count(*) FROM sqlite_master' ".backup '$work/dump'" >/dev/null ;;
    *) copy_with_python "$1" "$work/dump" ;;
    esac
    cat "$work/dump"
}

restore() {
    case $tool in
    */sqlite3) "$tool" -bail "$1" '.timeout 60000' ".restore '$work/dump'" ;;
    *) copy_with_python "$work/dump" "$1" ;;
    esac
}
