# Runs on the backend of pages/several_programs.md, after its blocks. DOMAIN and JOB_SECONDS are set.
set -E
trap 'echo "failed in line $LINENO ${BASH_LINENO[*]}: $BASH_COMMAND" >&2; tail /tmp/failed /tmp/said >&2' ERR
wait_for() { for _ in $(seq 900); do if eval "$1"; then return; fi; sleep 0.1; done; echo "never true: $1"; false; }
field() { scrimp status --json | python3 -c "import json, sys
print(*[program['$2'] for program in json.load(sys.stdin)['programs'] if '$1' in ('', program['name'])])"; }
ends_with() { local status=0; "${@:3}" > /tmp/said 2>&1 || status=$?; [ $status = "$1" ] && grep -q "$2" /tmp/said; }
get() { curl -fsS --max-time 20 "https://$1$DOMAIN/" "${@:2}"; }
# load SITE: sends requests until `calm`, at most 20,000 for each site.
load() { for _ in $(seq 2000); do [ ! -e /tmp/calm ] || break; get "$1" --url "https://$1$DOMAIN/?[2-10]" >> /tmp/served 2>> /tmp/failed || true; sleep 0.1; done; }
begin() { rm -f /tmp/calm; : > /tmp/served; for site in "$@"; do load "$site" & done; wait_for '[ -s /tmp/served ]'; }
calm() { touch /tmp/calm; wait; echo "$(wc -l < /tmp/served) requests, $(wc -l < /tmp/failed) failed"; [ ! -s /tmp/failed ]; }
touch /tmp/failed /tmp/said
wait_for '[ "$(field "" name)" = "shop jobs blog" ]'
wait_for 'journalctl -t jobs | grep "Listening on live"'
if pgrep -u staging; then false; fi

echo "== a command without a name changes nothing, and neither does a refused addition"
all=$(field '' pid)
ends_with 2 'shop, jobs, blog' scrimp restart
ends_with 2 'no program blag' scrimp restart shop blag
files=$(find /etc/scrimp -type f | sort)
ends_with 78 'the site blog exists' scrimp add blog --user blog --directory / -- sleep 100
ends_with 78 'invited only for' scrimp add other --app other:8000,domain=other.org
ends_with 78 'no such program' scrimp add other --user blog --directory / -- ./gone
# Only the launcher notices a world-writable directory, when it checks the configuration.
chmod o+w /run/scrimp-deploy
ends_with 78 'own user can change' scrimp add other --user blog --directory / -- sleep 100
chmod o-w /run/scrimp-deploy
[ "$(find /etc/scrimp -type f | sort)" = "$files" ]
[ "$(field '' pid)" = "$all" ]
wait_for 'scrimp status > /tmp/said'
ends_with 1 'other is as it was before' scrimp add other --user blog --directory / -- sh -c 'sleep 2; false'
[ "$(find /etc/scrimp -type f | sort)" = "$files" ]

echo "== the blog's user reads no secret"
for file in /etc/shop.env /etc/scrimp/sites.d/shop.env /srv/shop/v2/shop.py /etc/redis/redis.conf /etc/scrimp/cluster.key "/proc/$(field shop pid)/environ" "/proc/$(field jobs pid)/environ"; do
    ends_with 1 'Permission denied' runuser -u blog -- cat "$file"
done
if tr '\0' '\n' < "/proc/$(field blog pid)/environ" | grep -E 'QUEUE|PORT_SHOP'; then false; fi

echo "== the blog's user gives the shop's worker no job"
ends_with 1 AuthenticationError runuser -u blog -- /usr/bin/python3 -c \
    'import redis, rq; rq.Queue("live", connection=redis.Redis()).enqueue("os.getenv", "QUEUE")'

echo "== restart, roll back, add and remove, with load on both sites"
shop=$(field shop pid)
begin '' blog.
scrimp restart blog
wait_for 'journalctl -t blog | grep "The blog has stopped"'
echo 'setTimeout(() => process.exit(1), 3000)' >> /srv/blog/v1/server.js
jobs=$(field jobs pid)
ends_with 1 'Not restarted: jobs' scrimp restart blog jobs --watch 1m
sed -i '$d' /srv/blog/v1/server.js
[ "$(field jobs pid)" = "$jobs" ]
scrimp add extra --app "extra:auto,domain=extra.$DOMAIN" --user blog --directory /srv/blog/v1 -- node server.js
scrimp delete extra | grep 'stopping the program extra'
wait_for '[ "$(field "" name)" = "shop jobs blog" ]'
calm

echo "== a crash stays with its program"
begin ''
blog=$(field blog pid)
kill -9 "$blog"
wait_for '[ "$(field blog last_exit_status) $(field blog state)" = "137 running" ] && get blog.'
[ "$(pgrep -u blog -c node)" = 1 ]
calm
[ "$(field shop pid)" = "$shop" ]

echo "== a job survives the restart of its worker, which blocks no other restart"
# The job lasts until the blog is restarted, for at most its stop-timeout.
touch /srv/shop/hold
sed -i -e '/time.sleep(seconds)/i\    print("The job has begun", flush=True)' \
    -e '/time.sleep(seconds)/a\    while os.path.exists("/srv/shop/hold"): time.sleep(0.1)' /srv/shop/v2/shop.py
curl -fsS -X POST "https://$DOMAIN/order/$JOB_SECONDS"
wait_for 'journalctl -t jobs | grep "The job has begun"'
scrimp restart jobs &
wait_for 'field jobs progress | grep "to finish its job"'
scrimp restart blog
rm /srv/shop/hold
wait $!
last_steps() { journalctl -t jobs -o cat | grep -oE 'The invoice is sent|Listening on live' | tail -2 | xargs; }
wait_for '[ "$(last_steps)" = "The invoice is sent Listening on live" ]'

echo "== an upgrade of the package fails no request, and keeps the programs"
all=$(field '' pid)
node=$(systemctl show --property MainPID --value scrimp-backend)
begin '' blog.
curl -fsSO http://releases.test/scrimp-"$(uname -m)".deb
dpkg --install scrimp-*.deb
scrimp reload
[ "$(systemctl show --property MainPID --value scrimp-backend)" != "$node" ]
wait_for '[ ! -e "/proc/$node" ]'
calm
[ "$(field '' pid)" = "$all" ]
scrimp status | grep 'launcher .*from before the upgrade'
# The blog's output still has a reader, and the old launcher obeys the new backend.
stops=$(journalctl -t blog | grep -c 'The blog has stopped')
scrimp restart blog
wait_for '[ "$(journalctl -t blog | grep -c "The blog has stopped")" -gt "$stops" ]'

echo "== a program cannot kill the launcher through one of its threads"
# The program exits, and leaves a child that sends SIGKILL to the launcher's threads until the launcher stops it.
cat > /srv/blog/shoot.py <<'END'
import contextlib, os, signal, time
launcher, end = os.getppid(), time.time() + 3
if os.fork():
    print("The attack begins", flush=True)
    time.sleep(0.2)
    raise SystemExit(1)
signal.signal(signal.SIGTERM, signal.SIG_IGN)
while time.time() < end:
    for thread in os.listdir(f"/proc/{launcher}/task"):
        with contextlib.suppress(OSError):
            os.kill(int(thread), signal.SIGKILL)
END
shop=$(field shop pid)
printf '[[program]]\nname = "shooter"\nuser = "blog"\ncommand = ["python3", "/srv/blog/shoot.py"]\n' > /etc/scrimp/sites.d/shooter.toml
scrimp reload
wait_for '[ "$(journalctl -t shooter | grep -c "The attack begins")" -ge 4 ]'
[ "$(field shop pid)" = "$shop" ]
scrimp delete shooter

echo "== the port of a [[use]] stays taken when the launcher or the node dies"
printf '\n[[use]]\napp = "db"\nport = 5999\n' >> /etc/scrimp/config.toml
scrimp reload
runuser -u blog -- python3 -c 'import contextlib, os, socket, time
while not os.path.exists("/tmp/over"):
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", 5999)):
        raise SystemExit("the blog has the port")
    time.sleep(0.005)' &
for victim in launcher node; do
    shop=$(field shop pid)
    node=$(systemctl show --property MainPID --value scrimp-backend)
    launcher=$(ps -o ppid= -p "$shop")
    kill -9 ${!victim}
    wait_for '[ ! -e "/proc/$shop" ] && get ""'
done
touch /tmp/over
wait $!
sed -i '/^\[\[use/,$d' /etc/scrimp/config.toml
