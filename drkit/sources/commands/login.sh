# Finding the credentials of a database server. Precedes the preset, which defines log_in and accepts.
# drkit sets $configured_user, $configured_variable, $configured_FILE and $configured_port from the entry in drkit.yaml.
# accepts succeeds if the database server accepts $password, and leaves the answer in $reply.
# $tried collects the names of the variables for the error message.
tried= has_password=

# Lists have one item per line.
IFS='
'

# The server's options in the pod's spec, as lines "NAME VALUE". They arrive on stdin, because one may be a password.
options=
while read -r line && [ "$line" ]; do options=$options$line$IFS; done

# Print the first variable that is set, directly or as a file: NAME_FILE, or FILE__NAME in linuxserver's images.
first_variable() {
    for name; do
        eval "value=\$$name file=\${${name}_FILE:-\$FILE__$name}"
        if [ "$value" ]; then printf %s "$value"; return; fi
        if [ -r "$file" ]; then cat "$file"; return; fi
    done
}

# Print the last value of an option, without quotes. The value $NAME stands for a variable.
option() {
    value=$(printf '%s\n' "$options" | sed -n "s/^[[:space:]]*$1[[:space:]][[:space:]]*//p" |
        sed -e '$!d' -e 's/[[:space:]]*$//' -e '/^".*"$/{s/^"//;s/"$//;s/\\\(.\)/\1/g;b' -e '}' -e "s/^'\(.*\)'\$/\1/")
    case $value in \$*[!A-Za-z0-9_]*) ;; \$[A-Za-z_]*) eval "value=\${${value#?}:-\$value}" ;; esac
    printf %s "$value"
}

# Print the first argument that is a port. Kubernetes sets REDIS_PORT to a URL if a Service is called redis.
first_port() {
    for number in "$configured_port" "$@"; do
        case $number in '' | 0 | *[!0-9]*) ;; *) echo "$number"; return ;; esac
    done
}

# A Secret that was made with echo ends with a line break, which only some images remove. The dot after $1 keeps it.
try_password() {
    password=$(printf %s "${1%.}")
    [ "$password" ] || return 1

    has_password=yes
    accepts || { [ "$password." != "$1" ] && password=${1%.} && accepts; }
}

# Print the values that the variable $1 has before and after an undo of its Secret.
other_passwords() { printf '%s\n' "$options" | sed -n "s/^other-password $1 //p"; }

# Succeed with the first of these variables whose value the server accepts as $password.
# The name "configured" stands for the file $configured_FILE.
try_variables() {
    for variable; do
        [ "$variable" = configured ] || tried="$tried$variable, "
        if try_password "$(first_variable "$variable"; echo .)"; then return 0; fi

        for other in $(other_passwords "$variable"); do
            if try_password "$other."; then return 0; fi
        done
    done

    password=
    return 1
}

# Exit with the database server's last answer, $reply. $1 names what was tried besides the variables.
login_failed() {
    printf '%s\n' "$reply" >&2
    fail "cannot log in: tried ${tried}each also with _FILE, $1; set user, password_env, password_file or port in its entry of command_sources" 126
}

# Read lines "VARIABLE IS_CHANGED PASSWORD" up to an empty one, and call "$1 VARIABLE" with $new_password for each.
# Unless IS_CHANGED is yes, skip a password that the container has already. Report each success on descriptor 3.
for_each_password() {
    while read -r line && [ "$line" ]; do
        variable=${line%% *} line=${line#* }
        new_password=${line#* }
        [ "${line%% *}" = yes ] || [ "$new_password" != "$(first_variable "$variable")" ] || continue

        if "$1" "$variable"; then echo "changed $variable" >&3; fi
    done
}
