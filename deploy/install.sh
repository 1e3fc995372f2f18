#!/bin/sh
# Installs scrimp on this machine, or upgrades it:
#   curl -fsSL ADDRESS/install.sh | sudo sh
# It downloads the package for this distribution and CPU, verifies its checksum and installs it. It has no prompts,
# starts no node and makes no key. `curl … | sh -s -- --dry-run` only prints what it would do.
#
# Take this file from a release: `deploy/packages/build` fills in the next two values. SCRIMP_URL selects a mirror of the
# release at another address.
set -eu
url=${SCRIMP_URL:-'@URL@'}
checksums='@CHECKSUMS@'

main() {
    # Real checksums come with file names, which contain a dot. The placeholder has none.
    case $checksums in *.*) ;; *) fail "this copy has no checksums: take install.sh from a release" ;; esac
    case $url in ?*://?*) ;; *) fail "set SCRIMP_URL to the address of the release" ;; esac
    processor=$(uname -m)
    [ "$processor" != arm64 ] || processor=aarch64
    format=$(package_format)
    file=scrimp-$processor.$format
    checksum=$(printf '%s\n' "$checksums" | sed -n "s/^\([0-9a-f]\{64\}\)  $file\$/\1/p")
    [ -n "$checksum" ] || fail "there is no package for the architecture $processor"
    if [ "${1:-}" = --dry-run ]; then
        echo "would install $url/$file with SHA-256 $checksum"
        return
    fi
    [ "$(id -u)" = 0 ] || fail "run this as root, for example with: curl … | sudo sh"

    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    trap 'exit 1' HUP INT TERM
    download "$url/$file" "$folder/$file"
    echo "$checksum  $folder/$file" | sha256sum -c - >/dev/null 2>&1 ||
        fail "$url/$file is damaged or was changed: its checksum is wrong. Nothing was installed."
    install_when_unlocked "$folder/$file"
    [ ! -e /run/scrimp-upgrade-refused ] || fail "the upgrade has failed: see above"
    echo "installed: $(scrimp --version)"
    if [ ! -e /etc/scrimp/cluster.key ]; then
        echo "Next step, as root: 'scrimp init' on the first machine. On others, the command that 'scrimp invite' prints there."
    fi
}

# Prints deb, rpm, apk or, for other distributions, gz: the program alone.
package_format() {
    # shellcheck disable=SC1091 # the file exists only on the user's machine
    distribution=$(. /etc/os-release 2>/dev/null && echo "${ID:-} ${ID_LIKE:-}") || distribution=
    for name in $distribution; do
        case $name in
            debian | ubuntu) echo deb && return ;;
            fedora | rhel | centos | amzn | suse | opensuse*) echo rpm && return ;;
            alpine) echo apk && return ;;
        esac
    done
    echo gz
}

behind_proxy='behind a proxy, use sudo --preserve-env=https_proxy'

download() {
    if command -v curl >/dev/null; then
        curl -fsSL --connect-timeout 15 --retry 3 -o "$2" "$1" || fail "cannot download $1 ($behind_proxy)"
    else
        wget -q -O "$2" "$1" || fail "cannot download $1 ($behind_proxy)"
    fi
}

# Waits while another program has the package manager's lock, as apt has at the first boot of a cloud machine.
install_when_unlocked() {
    tries=0
    until output=$(export LC_ALL=C && install_package "$1" 2>&1); do
        case $output in
            *"locked by "*" process"* | *"transaction lock"*"temporarily unavailable"* | *"Unable to lock database"*) ;;
            *) printf '%s\n' "$output" >&2 && fail "the installation has failed: see above" ;;
        esac
        [ $tries != 0 ] || echo "another program is installing packages: waiting for up to 10 minutes"
        [ $tries -lt 300 ] || fail "the package manager is still locked, so nothing was installed: $output"
        tries=$((tries + 1))
        sleep 2
    done
    printf '%s\n' "$output"
}

# The packages have no dependencies, so the installation contacts no repository.
install_package() {
    case $1 in
        *.deb) dpkg --install --force-confold "$1" ;;
        # This script has verified the checksum. Skip the signature, because new versions of rpm reject unsigned packages.
        *.rpm) rpm --upgrade --oldpackage --replacepkgs --nosignature "$1" ;;
        *.apk) apk add --quiet --no-network --allow-untrusted "$1" ;;
        *.gz)
            gzip -dc "$1" >"$folder/scrimp" || return
            install -m 0755 "$folder/scrimp" /usr/local/bin/scrimp || return
            echo "This distribution has no package: installed only /usr/local/bin/scrimp, without services."
            ;;
    esac
}

fail() {
    echo "install.sh: $1" >&2
    exit 1
}

# Nothing runs before this last line, so a truncated download has no effect.
main "$@"
