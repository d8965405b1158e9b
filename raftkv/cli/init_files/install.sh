#!/bin/sh
# Installs the node of this folder as a service of systemd, and starts it. Run it as root on the node's machine:
#
#     sh install.sh [--no-start] WHEEL [OPTIONS OF PIP]
#
# It can be repeated. It adds what is missing, and replaces only the certificate and crl.pem, each by a newer one.
set -eu
umask 022

here=$(dirname "$0")
etc=/etc/raftkv
bin=/opt/raftkv/bin

fail() {
    echo "Error: $*" >&2
    exit 1
}

# put FILE FOLDER [OPTIONS OF INSTALL]: a running node reads either the old file or the whole new one.
put() {
    name=$1 folder=$2
    shift 2
    install -D -m 644 "$@" "$here/$name" "$folder/$name.partial"
    mv "$folder/$name.partial" "$folder/$name"
    echo "installed $folder/$name"
}

add() {
    if [ ! -e "$2/$1" ]; then
        put "$@"
    elif ! cmp -s "$here/$1" "$2/$1"; then
        echo "kept $2/$1, which differs from $here/$1"
    fi
}

starts=yes
if [ "${1-}" = --no-start ]; then
    starts=no
    shift
fi

[ "$(id -u)" = 0 ] || fail "run this as root"
[ -d /run/systemd/system ] || fail "this machine does not run systemd"
for name in node.yaml accounts.yaml ca.crt tls.crt tls.key raftkv.service raftkv-backup.service raftkv-backup.timer; do
    [ -s "$here/$name" ] || fail "$here/$name is missing or empty; copy the whole folder"
done
if [ -e $etc/node.yaml ] && [ ! -e $etc/tls/ca.crt ]; then
    fail "$etc/node.yaml is from another installation. To keep its data, see 'Close a running cluster' in the manual"
fi

if version=$($bin/raftkv --version 2>/dev/null); then
    echo "kept $version; to change it, see 'Upgrade the nodes' in the manual"
else
    [ $# -gt 0 ] || fail "raftkv is not installed; expected the path of its wheel as an argument"
    echo "installing raftkv in /opt/raftkv"
    python3 -m venv /opt/raftkv
    $bin/pip install --quiet "$@"
fi

# Prints the names of the files that are newer than the installed ones. Not every machine has the command openssl.
newer=$($bin/python -I - "$here" $etc/tls <<'END'
import sys
from pathlib import Path

from cryptography import x509

given, installed = map(Path, sys.argv[1:])


def certificates(path):
    return x509.load_pem_x509_certificates(path.read_bytes())


def age_of_list(folder):
    revoked = x509.load_pem_x509_crl((folder / "crl.pem").read_bytes())
    return revoked.last_update_utc, len(revoked)


new = certificates(given / "tls.crt")[0]
if (installed / "ca.crt").exists() and new.issuer not in [each.subject for each in certificates(installed / "ca.crt")]:
    sys.exit(f"Error: this machine belongs to another cluster: {installed}/ca.crt lacks the CA of {given}")
if (installed / "tls.crt").exists():
    old = certificates(installed / "tls.crt")[0]
    if old.subject != new.subject:
        sys.exit(f"Error: {given} is the folder of another node; {installed}/tls.crt is for {old.subject.rfc4514_string()}")
    if new.not_valid_before_utc > old.not_valid_before_utc:
        print("tls.crt")
if (given / "crl.pem").exists() and (installed / "crl.pem").exists() and age_of_list(given) > age_of_list(installed):
    print("crl.pem")
END
)

id raftkv >/dev/null 2>&1 || useradd --system --user-group --home-dir /var/lib/raftkv --shell /usr/sbin/nologin raftkv
install -d -m 700 -o raftkv -g raftkv /var/lib/raftkv
add ca.crt $etc/tls
case $newer in *tls.crt*) copy=put ;; *) copy=add ;; esac
$copy tls.key $etc/tls -m 600 -o raftkv -g raftkv
$copy tls.crt $etc/tls
case $newer in *crl.pem*) copy=put ;; *) copy=add ;; esac
[ ! -e "$here/crl.pem" ] || $copy crl.pem $etc/tls
add accounts.yaml $etc -m 600 -o raftkv -g raftkv
add node.yaml $etc
for name in raftkv.service raftkv-backup.service raftkv-backup.timer; do
    add $name /etc/systemd/system
done
systemctl daemon-reload

[ $starts = yes ] || exit 0
systemctl enable --quiet raftkv raftkv-backup.timer
systemctl start raftkv-backup.timer
if systemctl is-active --quiet raftkv; then
    echo "the node runs, and loads changed certificates within 10 seconds"
    exit 0
fi
echo "starting the node, which waits up to 30 seconds for the others"
# A node that has served since the boot would wait for a majority without a limit.
timeout 60 systemctl start raftkv || [ $? = 124 ] || {
    journalctl --unit raftkv --lines 10 --output cat --no-pager >&2
    fail "the node has not started"
}
if $bin/raftkv ls raftkv-backup-waits/ -a unix:/var/lib/raftkv/control.sock --timeout 5s >/dev/null 2>&1; then
    # Otherwise the alert for a missing backup would fire until the timer's first run.
    systemctl start --no-block raftkv-backup
    echo "the cluster serves, and this node saves a backup"
else
    echo "the node runs, and waits for the other nodes; 'systemctl status raftkv' shows its state"
fi
