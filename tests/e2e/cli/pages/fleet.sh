# Functions for the machines of fleet.rs. DOMAIN is set.
set -E -o pipefail
trap 'echo "failed: $BASH_COMMAND" >&2; tail -n 20 /tmp/said >&2' ERR
wait_for() { local end=$((SECONDS + 120)); until eval "$1"; do [ $SECONDS -lt $end ] || { echo "never true: $1"; return 1; }; sleep 0.2; done; }
ends_with() { local status=0; "${@:3}" > /tmp/said 2>&1 || status=$?; [ $status = "$1" ] && grep -q -- "$2" /tmp/said; }
get() { curl -fsS --max-time 30 "https://$DOMAIN$1" "${@:2}"; }
sql() { su - postgres -c "psql -At shop" <<< "$1"; }

# repeat COMMAND...: runs it in the background until `stop`, at most 3,000 times.
repeat() {
    rm -f /tmp/{stop,stopped,done,failed}
    (
        for _ in $(seq 3000); do [ ! -e /tmp/stop ] || break; "$@" >> /tmp/done 2>> /tmp/failed || true; sleep 0.2; done
        touch /tmp/stopped
    ) &
    wait_for '[ -s /tmp/done ]'
}
stop() { touch /tmp/stop; wait_for '[ -e /tmp/stopped ]'; echo "$(wc -l < /tmp/done) done, $(wc -l < /tmp/failed) lines of errors"; }

# release NAME: makes /srv/NAME from the first release. A setting, a static file and a variable have that name.
release() {
    cp -a /srv/shop/releases/* "/srv/$1"
    echo "headers = { x-release = '$1' }" >> "/srv/$1/scrimp.toml"
    echo "$1" > "/srv/$1/static/release"
    printf 'DATABASE_PASSWORD=CHANGE-ME\nSECRET_KEY=secret\nRELEASE=%s\n' "$1" > "/root/$1.env"
}
deploy() { "${@:2}" scrimp deploy shop "/srv/$1" --set-environment "/root/$1.env" -- python3 manage.py migrate; }

# Prints the release of each part of the site.
parts() {
    get /static/release || echo none
    get / -o /dev/null -w '%header{x-release}\n' || echo none
    scrimp run shop -- sh -c 'echo "$RELEASE"; basename "$PWD"'
    pgrep -u shop -f jobs.sh > /dev/null || echo none
    for pid in $(pgrep -u shop); do
        basename "$(readlink "/proc/$pid/cwd")"
        tr '\0' '\n' < "/proc/$pid/environ" | sed -n 's/^RELEASE=//p'
    done
}
runs_only() { wait_for "[ \"\$(parts 2>&1 | tee /tmp/said | sort -u)\" = $1 ]"; }

# deploy_until NAME TEXT RENAMES: returns when a deploy has printed the text. The command stops after this many renames.
deploy_until() {
    : > /tmp/said
    deploy "$1" strace -e trace=/^rename -e "inject=/^rename:signal=STOP:when=$3" >> /tmp/said 2>&1 &
    wait_for "grep -qE '$2|stopped by SIGSTOP' /tmp/said"
    grep -E "$2" /tmp/said
}

# Sends the alerts of this balancer to /tmp/alerts.
collect_alerts() {
    systemd-run python3 -c 'import http.server as http
class Hook(http.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["content-length"])), file=open("/tmp/alerts", "a"), flush=True)
        self.send_response(204)
        self.end_headers()
http.HTTPServer(("127.0.0.1", 9000), Hook).serve_forever()'
    printf '[lb.alerts]\nwebhook = "http://127.0.0.1:9000/"\nafter = "2s"\n' >> /etc/scrimp/config.toml
    touch /tmp/alerts
    scrimp reload
}
