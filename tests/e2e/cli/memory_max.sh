# Runs on a machine with the package. One of its programs fills the memory of the service.
wait_for() { for _ in $(seq 900); do if eval "$1"; then return; fi; sleep 0.1; done; echo "never true: $1"; false; }
field() { scrimp status --json --role backend | python3 -c "import json, sys
print(*[program['$2'] for program in json.load(sys.stdin)['programs'] if program['name'] == '$1'])"; }
ids() { echo "$(systemctl show --property MainPID --value scrimp-backend) $(field web pid) $(field jobs pid)"; }
for user in jobs hog; do useradd --system --user-group --create-home $user; done
cd /usr/share/common-licenses
scrimp init --app web:auto -- sh -c 'exec python3 -m http.server -b 127.0.0.1 $PORT'
scrimp add jobs --user jobs -- sleep 1000
before=$(ids)
read -r node web _ <<< "$before"
[ "$(systemctl show --property OOMPolicy --value scrimp-backend)" = continue ]
[ "$(cat "/proc/$web/oom_score_adj")" -gt "$(cat "/proc/$node/oom_score_adj")" ]
if grep -qw memory /sys/fs/cgroup/cgroup.controllers; then
    systemctl set-property --runtime scrimp-backend MemoryMax=300M MemorySwapMax=0
else
    # With cgroups v1, this systemd cannot limit memory, so set the same limit directly in the kernel.
    mount --mkdir -t cgroup -o memory memory /run/memory
    limited=$(mktemp -d /run/memory/scrimp-test.XXXXXX)
    # Retry the cleanup: the memory hog keeps restarting, so the list of processes can be out of date.
    trap 'wait_for "xargs -n1 < $limited/cgroup.procs > /run/memory/cgroup.procs; rmdir $limited"' EXIT
    echo 300M > "$limited/memory.limit_in_bytes"
    echo 0 > "$limited/memory.swappiness"
    xargs -n1 < /sys/fs/cgroup/system.slice/scrimp-backend.service/cgroup.procs > "$limited/cgroup.procs"
fi
scrimp add hog --user hog -- python3 -c 'import os, time
while not os.path.exists("/srv/begin"): time.sleep(0.1)
kept = b"x" * 600_000_000
time.sleep(100)'
touch /srv/begin
wait_for '[ "$(field hog last_exit_status)" = 137 ]'
curl -fsS http://127.0.0.1/GPL-3 > /dev/null
[ "$(ids)" = "$before" ]
