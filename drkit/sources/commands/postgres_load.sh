# PostgreSQL: loading a dump. Follows postgres.sh.
# A live database is renamed, and dropped only once drkit has confirmed the load. So a revert is exact.

# A check may refuse rows that it once accepted, or read a table that is still empty. So it is added after the rows.
remove_checks="CREATE TEMP TABLE drkit_discarded (); CREATE TEMP TABLE drkit_checks AS
    SELECT conrelid::regclass AS t, conname AS name, pg_get_constraintdef(k.oid) AS body,
        obj_description(k.oid, 'pg_constraint') AS note FROM pg_constraint k JOIN pg_class c ON c.oid = conrelid
    WHERE contype = 'c' AND convalidated AND relkind = 'r' AND NOT relhassubclass
        AND c.oid NOT IN (SELECT inhrelid FROM pg_inherits UNION SELECT objid FROM pg_depend WHERE deptype = 'e');"

# Print the SQL that adds the removed checks again, and updates the statistics.
print_end_of_database() {
    cat <<'SQL'
\if :{?has_rows}
-- Name: of the tables; Type: CHECKS; Schema: -;
SELECT format('ALTER TABLE %s ADD CONSTRAINT %I %s NOT VALID', t, name, body),
    format('COMMENT ON CONSTRAINT %I ON %s IS %L', name, t, note) FROM drkit_checks \gexec
-- Name: -; Type: OPTIONAL; Schema: -;
SELECT format('ALTER TABLE %s VALIDATE CONSTRAINT %I', t, name) FROM drkit_checks \gexec
SELECT translate(format('warning the check %I of %s is NOT VALID, because rows violate it', name, t), chr(10), ' ')
    FROM drkit_checks JOIN pg_constraint ON (conrelid, conname) = (t, name) WHERE NOT convalidated;
SELECT format('ANALYZE %s', relid::regclass) FROM pg_stat_user_tables \gexec
\endif
SQL
}

read_mark() { mark=$(sed -n 's/^\(-- drkit [0-9a-f]*\) roles$/\1/p;q' "$dump"); [ "$mark" ] || fail "not a dump of PostgreSQL"; }

# Print "NAME DETAIL" for each database in $dump. The detail is TimescaleDB's version, or in the output of save the OID.
list_sections() { LC_ALL=C sed -n "s/^$mark database \\([0-9a-f]* [-.0-9a-z]*\\)\$/\\1/p" "$dump"; }

# Print a section. Its last line makes psql confirm that it has read everything.
print_section() { LC_ALL=C sed -n -e "/^$mark $1\$/,\$!d" -e "/^$mark end\$/{s/.*/\\\\echo complete/p;q" -e '}' -e p "$dump"; }

# Print the script of the database $1, with these corrections in the order of the rules:
# - The other rules need psql's commands, which can do no more in this container than the server can.
# - Functions in indexes and generated columns often rely on the default search path.
# - A missing locale is replaced.
# - TimescaleDB needs its original version, and a mode for restores.
# - If COPY does not start, psql runs the rows as statements. So an empty COPY is tried first.
print_database() {
    n="\\$IFS"
    retry="$n\\\\if :ERROR$n\\1 LC_COLLATE 'C' LC_CTYPE"
    drop="SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', t, name) FROM drkit_checks \\\\gexec"

    print_section "database $1" | LC_ALL=C sed -E -e '/^\\(un)?restrict [0-9A-Za-z]+$/d' \
        -e "s/^(SELECT pg_catalog.set_config\\('search_path', ')(', false\\);)\$/\\1pg_catalog, public\\2/" \
        -e "1,/^\\\\connect /s/^(CREATE DATABASE .* ENCODING = '[A-Z0-9_]+').*;\$/&$retry 'C.UTF-8';$retry 'C';$n\\\\endif$n\\\\endif/" \
        -e "s/^(CREATE EXTENSION IF NOT EXISTS timescaledb WITH SCHEMA (.*));\$/\\1 VERSION '${1#* }'; SELECT \\2.timescaledb_pre_restore();/" \
        -e '/^-- Data for Name: .*; Type: TABLE DATA; Schema: /!b' \
        -e "s/\$/$n\\\\if :{?has_rows} \\\\else \\\\set has_rows$n:remove_checks$n$drop$n\\\\endif/" \
        -e :heading -e 'n;/^COPY /!bheading' -e :statement -e '/ FROM stdin;$/!{N;bstatement' -e '}' \
        -e "s/.*/&$n\\\\.$n\\\\if :ERROR \\\\\\\\ COPY drkit_discarded FROM stdin; \\\\else \\\\\\\\ & \\\\endif/" \
        -e :rows -e 'n;/^\\\.$/!brows'

    print_end_of_database
}

# Print the script of the roles. Those that meet the condition $1 keep their passwords.
print_roles() {
    printf '%s\n' '\set ON_ERROR_ROLLBACK on' 'BEGIN;' "SELECT concat(string_agg(format('ALTER ROLE %I PASSWORD %L;',
        rolname, rolpassword), '')) AS passwords FROM pg_authid WHERE rolpassword IS NOT NULL AND ($1) \\gset"
    print_section roles | LC_ALL=C sed -E -e '/^\\(un)?restrict [0-9A-Za-z]+$/d' \
        -e "s/^(CREATE ROLE|ALTER ROLE|GRANT) (\"[^\"]*\"|[^ ;]*).*;\$/-- Name: \\2; Type: ROLE; Schema: -;\\$IFS&/"
    printf '%s\n' :passwords 'COMMIT;'
}

# Run the script that a command prints, continue after errors, and print the report. $1 says where its items are.
load() {
    place=$1 quiet=
    shift
    [ "$is_admin" = off ] || quiet='-c session_replication_role=replica -c log_statement=none -c log_min_duration_statement=-1
        -c log_min_error_statement=panic -c temp_file_limit=-1'

    "$@" | { PGAPPNAME=drkit-load PGOPTIONS="$PGOPTIONS $quiet" psql -XAtqw -v VERBOSITY=sqlstate -v "remove_checks=$remove_checks" \
        -f - 2>&1 || echo failed; } >"$work/log"
    LC_ALL=C sed -n 's/^psql:<stdin>:\([0-9]*\): [^:]*:  *\([0-9A-Z]\{5\}\)$/\1 1 \2/p' "$work/log" >"$work/refused"

    # A full disk or a lost connection says nothing about one item.
    if grep -q ' 1 53100$' "$work/refused"; then fail "cannot load $place: No space left on device"; fi
    if grep -q ' 1 53200$' "$work/refused"; then fail "cannot load $place: out of memory"; fi
    if grep -qE ' 1 (08|53|57|58030)' "$work/refused" || grep -qx failed "$work/log" || ! grep -qx complete "$work/log"; then
        tail -n 3 "$work/log" >&2
        fail "the load of $place was interrupted: see the server's log"
    fi

    grep -a '^warning ' "$work/log" || :
    [ ! -s "$work/refused" ] || "$@" | name_refused
}

# Print a line of the report for each item of the script on stdin that had an error.
# Sorted by line, each error ("LINE 1 SQLSTATE") follows the start of its item ("LINE 0 NAME").
name_refused() {
    LC_ALL=C sed -nE -e '/ FROM stdin; \\endif$/,/^\\\.$/d' -e '/^-- (Data for )?Name: .*; Type: /!d' \
        -e 's/^[^:]*: (.*); Type: ([A-Z ]*); Schema: ([^;]*);.*/\2 \3.\1/;s/ -\./ /;=;p' | sed 'N;s/\n/ 0 /' |
        LC_ALL=C sort -k1,1n -k2,2n - "$work/refused" >"$work/items"

    item='a statement'
    while IFS=' ' read -r _ is_error text; do
        case $is_error:$item:$text in
        0:*) item=$text ;;
        1::* | 1:OPTIONAL* | 1:ROLE*:42710 | '1:COMMENT EXTENSION'*:42501) ;;
        "1:DATABASE $place":42809 | "1:DATABASE $place":22023 | "1:DATABASE $place":0A000)
            printf 'warning the database %s has the locale C, because its own is not installed\n' "$place" ;;
        *) printf 'refused %s in %s: SQLSTATE %s\n' "$item" "$place" "$text"; item= ;;
        esac
    done <"$work/items"
}

# Disconnect and rename the database that meets the condition $1.
set_aside() {
    sql >/dev/null <<SQL
SELECT format('ALTER DATABASE %I ALLOW_CONNECTIONS false', datname),
    format('SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datid = %s AND backend_type !~ ''^autovacuum''', oid),
    format('ALTER DATABASE %I RENAME TO $previous%s', datname, oid) FROM pg_database WHERE $1 \\gexec
SQL
}

# Drop the databases that were set aside and meet the condition $1. The next backup warns about one that remains.
drop_previous() {
    sql -v ON_ERROR_STOP=0 <<SQL
SELECT format('ALTER DATABASE %I IS_TEMPLATE false', datname), format('DROP DATABASE %I', datname)
    FROM pg_database WHERE datname = '$previous' || oid AND $1 \\gexec
SQL
}

saved_nothing() {
    existing=$(list_databases) || return
    for database in $existing; do
        [ "$(within "$database" sql -c "SELECT count(*) FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 0
            AND relid NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e')")" = 0 ] || return
    done
}

# A PostgreSQL server that is in use keeps all its passwords, because its clients have them. Any other keeps only the
# password that drkit has logged in with.
restore_roles() {
    kept_passwords=true
    if [ "${policy:-never}" = never ] || saved_nothing; then kept_passwords="rolname = user AND '${password:+used}' <> ''"; fi
    [ "$is_admin" = off ] || load 'the roles' print_roles "$kept_passwords" >&3
}

restore_databases() {
    sections=$(list_sections)
    for section in $sections; do
        set_aside "$hex_name = '${section% *}'"
        [ "$policy" != never ] || drop_previous true
        load "$(within "${section% *}" printenv PGDATABASE)" print_database "$section" >&3
    done
}

restore() { read_mark; restore_roles; restore_databases; }

# Save the roles, and which database has each name that the dump needs.
save() {
    read_mark
    sections=$(list_sections)

    dump_roles
    for section in $sections; do
        sql -c "SELECT '$mark database ${section% *} ' || coalesce(max(oid), 0) FROM pg_database WHERE $hex_name = '${section% *}'"
    done
}

# Drop each loaded database, and give its name back to the one with the saved OID. The OID 0 means that there was none.
revert() {
    read_mark
    sql -c "SELECT pg_terminate_backend(pid), pg_sleep(1) FROM pg_stat_activity WHERE application_name = 'drkit-load'"

    for section in $(list_sections); do
        name=${section% *} oid=${section#* }
        loaded=$(sql -c "SELECT coalesce(max(oid), 0) FROM pg_database WHERE $hex_name = '$name' AND oid <> $oid
            AND $oid IN (SELECT oid FROM pg_database UNION SELECT 0)")
        set_aside "oid = $loaded"

        sql <<SQL
SELECT format('ALTER DATABASE %I ALLOW_CONNECTIONS true', datname), CASE WHEN $hex_name <> '$name' THEN
    format('ALTER DATABASE %I RENAME TO %I', datname, convert_from(decode('$name', 'hex'), 'UTF8')) END
    FROM pg_database WHERE oid = $oid \\gexec
SQL
        drop_previous "oid = $loaded"
    done

    [ "$is_admin" = off ] || load 'the roles' print_roles false
}

# TimescaleDB's jobs start only now, because they would change the rows that drkit counts.
commit() {
    for section in $sections; do
        [ -z "${section#* }" ] || within "${section% *}" sql <<'SQL'
SELECT format('SELECT %s.timescaledb_post_restore()', extnamespace::regnamespace),
    format('ALTER DATABASE %I RESET timescaledb.restoring', current_database()) FROM pg_extension WHERE extname = 'timescaledb' \gexec
SQL
    done

    drop_previous true
}

# The superuser has its original name, because memberships record who granted them.
serve() {
    unset PGOPTIONS
    initdb -D "$work/data" -U "$scratch_user" -A trust -E UTF8 --locale=C --no-sync

    libraries=$(printf '%s\n' "$@" | sed -nE 's/^extension=(timescaledb|vchord|vectors|pg_cron|pg_search|pgaudit)$/\1/p' | tr '\n' ,)
    # shellcheck disable=SC2046
    exec postgres -D "$work/data" -k "${scratch_socket%/*}" -p 5432 --listen_addresses= --fsync=off --full_page_writes=off \
        --wal_level=minimal --max_wal_senders=0 --autovacuum=off --max_locks_per_transaction=1024 \
        --dynamic_shared_memory_type=mmap --shared_preload_libraries="${libraries%,}" --cron.launch_active_jobs=off \
        $(printf '%s\n' "$@" | grep '^--cron\.database_name=')
}

# A dump of the application's role is loaded as that role, as it will be in the pod.
restore_in_scratch() {
    read_mark
    restore_roles

    owner=$(printf '%s\n' "$@" | sed -n 's/^owner=//p')
    [ -z "$owner" ] || PGUSER=$owner is_admin=off
    restore_databases
}
