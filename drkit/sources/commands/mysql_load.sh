# MariaDB and MySQL: loading a dump. Follows mysql.sh.

# A server may hold data that its present settings would refuse, and its events would change the data during the load.
# Each server knows only some of these settings.
global_settings='max_allowed_packet = 1073741824
log_bin_trust_function_creators = 1
innodb_force_primary_key = 0
innodb_read_only_compressed = 0
strict_password_validation = 0
event_scheduler = OFF'
session_settings='innodb_strict_mode = 0
check_constraint_checks = 0
sql_require_primary_key = 0
sql_generate_invisible_primary_key = 0
restrict_fk_on_non_standard_key = 0
enforce_storage_engine = NULL
explicit_defaults_for_timestamp = 1
max_heap_table_size = 1099511627776
max_session_mem_used = 9223372036854775807
tx_read_only = 0
transaction_read_only = 0
net_read_timeout = 3600
wait_timeout = 28800'

# Run those statements that the server and the account allow.
try_each() { sql --force 2>/dev/null || :; }

# Apply the global settings, and keep the statements that revert them in $work/limits.
# Set $lenient to the session settings that the database server accepts.
lift_limits() {
    [ -s "$work/limits" ] || echo "$global_settings" |
        sed "s/\(.*\) = .*/SELECT CONCAT('SET GLOBAL \1 = ', @@GLOBAL.\1, ';');/" | try_each >"$work/limits"

    echo "$global_settings" | sed 's/.*/SET GLOBAL &;/' | try_each
    lenient=$(echo "$session_settings" | sed -e "s/.*/SET &, @set = CONCAT(@set, ', &');/" \
        -e "1s/^/SET @set = '';/" -e '$s/$/SELECT @set;/' | try_each)
}

undo() {
    [ -s "$work/limits" ] || return 0
    try_each <"$work/limits"
    sql -e "SET sql_log_bin = 0; DROP DATABASE IF EXISTS $staging"
}

# Load stdin, and continue after errors. Write "LINE 1 CODE" for each to $work/refused: the client also prints rows.
load() {
    { sql --force --comments --skip-reconnect --max-allowed-packet=1G --init-command="$session$lenient" 2>&1 >/dev/null ||
        echo "ERROR exit $?"; } | LC_ALL=C sed -n 's/^\(ERROR.\{0,200\}\).*/\1/p' >"$work/log"
    LC_ALL=C sed -n 's/^\(ERROR [0-9]* ([0-9A-Z]*)\) at line \([0-9]*\).*/\2 1 \1/p' "$work/log" >"$work/refused"

    # A lost connection, a full disk or a killed client says nothing about one item.
    if grep -aE -m 3 '^ERROR(:| 2[0-9]{3} | (3|1021|1114|1644) | exit ([^1]|1.))' "$work/log" >&2; then exit 1; fi
    [ -s "$work/refused" ] || [ ! -s "$work/log" ] || { cat "$work/log" >&2; exit 1; }
}

# Print a dump with these corrections, in the order of the rules:
# - mysqldump omits the opening parentheses of rows that have only generated columns.
# - If a database is refused, its tables must not go to the previous one.
# - A locked table cannot use its sequence.
# - The dump's mode would turn a date such as February 31 into zeros.
# - Comments in a routine, trigger or event can hide its delimiter, or end the versioned comment around it. Its end is
#   recognized by the next versioned comment, which no body can imitate: the rest of that body would run as root.
correct_dump() {
    versioned='\/\*!5[0-9]+ '
    wrapped="^${versioned}CREATE\\*\\/ $versioned(DEFINER=[^*]*)\\*\\/ $versioned"
    end=";;+\\n(DELIMITER ;\\n)?${versioned}SET [a-z_ =@]*\\*\\/ ;+\$"

    LC_ALL=C sed -E -e '/^INSERT INTO `[^`)]*` \(\) VALUES [),]*;$/s/\)+([,;])/()\1/g' -e '/^(INSERT INTO `|\()/b' \
        -e 's/^USE `.*`;$/USE information_schema; &/' \
        -e '/^LOCK TABLES `.*` WRITE;$/d' \
        -e '/^\/\*!40101 SET @OLD_SQL_MODE/s/NO_AUTO_VALUE_ON_ZERO/&,ALLOW_INVALID_DATES/' \
        -e "/$wrapped|^CREATE DEFINER=/!b" -e :body -e "N;/$end/!bbody" \
        -e "/$wrapped/s/\\*\\/ ?($end)/ \\1/" -e "s/$wrapped/CREATE \\1 /" -e "s/$end/\\$IFS&/" "$@"
}

# If the dump cannot be read to its end, the SIGNAL (error 1644) makes the load fail.
load_dump() {
    lift_limits
    { correct_dump "$dump" || echo "; SIGNAL SQLSTATE '45000';"; } | load
}

# Print "LINE 0 NAME" for the start of each item in the dump.
index_items() {
    correct_dump "$dump" | LC_ALL=C sed -nE -e '/^(INSERT|\()/d' -e 's/^-- Current Database: /database /;tprint' \
        -e 's/^-- [A-Za-z ]+ for (table|view|sequence) /\1 /;tprint' \
        -e 's/^CREATE.* (FUNCTION|PROCEDURE|TRIGGER|trigger|EVENT) (`[^`]*`|[^ (]*).*/\1 \2/;tprint' \
        -e 's/^CREATE (USER|ROLE) IF NOT EXISTS ([^ ;]*).*/account \2/;tprint' \
        -e 's/^GRANT (.* ON )?(.*) TO ([^ ;]*).*/grant of \2 to \3/;tprint' \
        -e 's/^(INSTALL PLUGIN|CREATE TABLESPACE|SET PERSIST) .*/prerequisite/;tprint' -e 'd' -e ':print' -e '=;p' | sed 'N;s/\n/ 0 /'
}

# Print a line of the report for each item that had an error.
# Sorted by line, each error ("LINE 1 CODE") follows the start of its item ("LINE 0 NAME").
name_refused() {
    [ -s "$work/refused" ] || return 0

    index_items | LC_ALL=C sort -k1,1n -k2,2n - "$work/refused" >"$work/items"
    while IFS=' ' read -r _ is_error text; do
        case $is_error$text in
        0database*) item=$text database=$text named= ;;
        0account* | 0grant* | 0prerequisite) item=$text named= ;;
        0*) [ "$item" = "$text in $database" ] || item="$text in $database" named= ;;
        *)
            [ "$named" ] || case $item:$text in
            prerequisite*) ;; # it exists already, or what needs it is refused too
            grant*:'ERROR 1054'*) printf 'warning the %s leaves out a column that does not exist\n' "$item" ;;
            grant*:'ERROR 1146'* | grant*:'ERROR 1305'*)
                printf 'warning the %s is left out, because its object does not exist\n' "$item" ;;
            *) printf 'refused %s: %s\n' "${item:-a statement}" "$text" ;;
            esac
            named=yes ;;
        esac
    done <"$work/items"
}

restore() { load_dump; name_refused >&3; }

revert() {
    load_dump
    name_refused >"$work/report"
    if grep -a '^refused' "$work/report" >&2; then exit 1; fi
}

# Show that the server accepts the live tables of a database again, and has room for them.
check_reloadable() {
    tables=$(sql --database="$1" -e "SELECT table_name FROM information_schema.tables
        WHERE table_schema = DATABASE() AND table_type <> 'VIEW'")
    [ "$tables" ] && [ "$is_admin" ] || return 0

    {
        echo "SET sql_log_bin = 0; DROP DATABASE IF EXISTS $staging; CREATE DATABASE $staging;"
        echo "USE $staging;"
        # shellcheck disable=SC2086
        dump_tables --skip-triggers --skip-add-locks -- "$1" $tables || echo "; SIGNAL SQLSTATE '45000';"
    } | correct_dump | load

    if grep -a -m 3 . "$work/log" >&2; then exit 1; fi
}

# Save the databases that the dump replaces. A revert also drops those that the dump adds.
save() {
    lift_limits

    replaced=$(LC_ALL=C sed -n 's/^USE `\(\([^`]\|``\)*\)`;$/\1/p' "$dump")
    match=$(sql -e "SELECT IF(@@lower_case_table_names, '-aix', '-ax')")
    replaced=$(printf '%s\n' "$replaced" | grep "$match" -v -e mysql -e sys) || [ $? = 1 ] # a routine can imitate that line
    printf '%s\n' "$replaced" | sed 's/``/`/g' >"$work/replaced"

    list_databases >"$work/existing"
    databases=$(grep "$match" -F -f "$work/replaced" "$work/existing") || [ $? = 1 ]

    choose_options
    [ "$routines" = --routines ] || fail "the account cannot read all routines"
    for database in $databases; do check_reloadable "$database"; done

    echo 'SET foreign_key_checks = 0;'
    for database in $replaced; do printf 'DROP DATABASE IF EXISTS `%s`;\n' "$database"; done
    dump_databases
}

saved_nothing() { [ "$(grep -ac -m 1 '^INSERT INTO' "$saved")" = 0 ]; }

serve() {
    program=$(first_program "$scratch_server" mysqld)
    settings=$(printf '%s\n' "$@" | grep -xE -e '--(innodb-page-size|lower-case-table-names)=[0-9]+') || :
    # shellcheck disable=SC2086
    set -- --no-defaults $settings --basedir="${program%/*/*}" --datadir="$work/data" --tmpdir="$work" \
        --innodb-use-native-aio=0 --innodb-doublewrite=0 --innodb-flush-log-at-trx-commit=0

    if [ "$scratch_server" = mariadbd ]; then
        "$(first_program mariadb-install-db mysql_install_db)" "$@" --force --skip-name-resolve --skip-test-db \
            --auth-root-authentication-method=normal
    else
        set -- "$@" --skip-log-bin --secure-file-priv=NULL --performance-schema=OFF
        "$program" "$@" --initialize-insecure
        set -- "$@" --loose-mysqlx=OFF --loose-mysql-native-password=ON
    fi

    exec "$program" "$@" --skip-networking --socket="$scratch_socket" --pid-file="$work/pid" --event-scheduler=OFF
}

restore_in_scratch() {
    user=$(sed -n 's/^-- scratch server: //p;q' "$dump" | sql)
    user=${user:-root}
    restore
}
