#!/bin/sh
# Runs a command with the files and the host name of the machine in whose directory this script is.
set -eu
disk=$(dirname "$0")
[ "$1" = --inside ] || exec unshare --mount --uts "$0" --inside "$@"
shift

# Unlike its real path, this one is open to all users.
mount --bind "$disk/scrimp" "$disk/run/bin/scrimp"
for directory in etc run srv var/lib; do
    mount --rbind "$disk/$directory" "/$directory"
done
hostname "$(basename "$disk")"

cd /
exec env -i PATH=/run/bin:/usr/sbin:/usr/bin:/sbin:/bin SCRIMP_NOTICES=off AWS_EC2_METADATA_DISABLED=true "$@"
