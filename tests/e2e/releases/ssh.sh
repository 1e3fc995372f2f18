#!/bin/sh
# Stands in for `ssh OPTION... root@MACHINE scrimp publish`, with a forced command. MACHINES has the directory of each
# machine. FILTER is a command that changes the request on its way.
set -eu
shift $(($# - 3))
sh -c "${FILTER:-cat}" | "$MACHINES/${1#root@}/enter" scrimp publish
