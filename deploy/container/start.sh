#!/bin/sh
# The entry point of the image: runs raftkv with the given arguments. A node with the image's own configuration
# first gets a login, or its waiver, from the environment. Clients outside of a container count as other machines.
set -eu

if [ "${1-} ${2-}" != "run /etc/raftkv/node.yaml" ] || ! cmp -s /etc/raftkv/node.yaml /opt/raftkv/single.yaml; then
    exec raftkv "$@"
fi
shift 2
umask 077

if [ -n "${RAFTKV_ADMIN_PASSWORD_FILE-}" ]; then
    RAFTKV_ADMIN_PASSWORD=$(cat "$RAFTKV_ADMIN_PASSWORD_FILE")
    : "${RAFTKV_ADMIN_PASSWORD:?the file in RAFTKV_ADMIN_PASSWORD_FILE is empty}"
fi
if [ -n "${RAFTKV_ADMIN_PASSWORD-}" ]; then
    hash=$(printf '%s\n' "$RAFTKV_ADMIN_PASSWORD" | raftkv user hash)
    unset RAFTKV_ADMIN_PASSWORD
    echo "users: {admin: {roles: [admin], password_hash: '$hash'}}" > /var/lib/raftkv/accounts.yaml
    login="auth.initial: /var/lib/raftkv/accounts.yaml"
elif [ "${RAFTKV_ANONYMOUS-}" = true ]; then
    login="auth.anonymous: true"
else
    cat >&2 <<END
raftkv: the node has no login. Give the container one of these variables:
  RAFTKV_ADMIN_PASSWORD, or RAFTKV_ADMIN_PASSWORD_FILE: a password for the user admin, if the data has no users yet
  RAFTKV_ANONYMOUS=true: no login; anyone who reaches the ports can read and write all data
END
    exit 1
fi

{
    cat /etc/raftkv/node.yaml
    echo "$login"
    case "$*" in *--tls-dir*) ;; *) echo "tls.mode: plaintext" ;; esac
} > /var/lib/raftkv/node.yaml
exec raftkv run /var/lib/raftkv/node.yaml "$@"
