# Runs after fleet.sh, on the laptop of guides/first-site.md. One copy of the script deploys the shop and two more sites,
# over real SSH. src/release/signed/tests/script.rs has more bad input.
LB=root@10.0.0.1
ONE=root@10.0.0.11
TWO=root@10.0.0.12
cmp ~/deploy <(ssh $LB cat /usr/share/doc/scrimp/examples/deploy)

mkdir /opt/busybox
busybox --install -s /opt/busybox
with_busybox() { PATH=/opt/busybox:$PATH sh ~/deploy "$@"; }
with_dash() { dash ~/deploy "$@"; }

commit() { git add . && git commit -qm Change --allow-empty; }
migrations() { for host in $ONE $TWO; do ssh $host 'cat /home/api/log 2> /dev/null || true'; done; }
# The directory of the release that each backend runs.
running() { for host in $ONE $TWO; do ssh $host scrimp run api -- pwd < /dev/null; done; }

git init -q ~/'my sites' && cd ~/'my sites'
mkdir docs api
echo 'Hello from the docs' > docs/page
cat > docs/scrimp.toml <<END
[[app]]
name = "docs"
port = "auto"
domains = ["$DOMAIN"]
path = "/docs"
strip-path = true
files = "public"
END
cat > api/scrimp.toml <<END
[[program]]
name = "api"
command = ["sh", "-c", "exec scrimp demo-app --name api --listen 127.0.0.1:\$PORT"]
user = "api"
[[app]]
name = "api"
port = "auto"
domains = ["$DOMAIN"]
path = "/api"
strip-path = true
END
echo 'id api || /usr/sbin/useradd --system --user-group --create-home api' > api/prepare
echo 'WORD=secret' > api/api.env
echo '*.env' > .gitignore
commit

echo "== bad input"
for deploy in with_dash with_busybox; do
    rm -f docs/deploy.conf
    ends_with 2 'specify the directory' $deploy
    ends_with 2 'HEAD~1 is not a directory' $deploy HEAD~1
    ends_with 2 'docs/deploy.conf is missing' $deploy docs
    while IFS='|' read -r settings arguments message; do
        printf "$settings" > docs/deploy.conf
        ends_with 2 "$message" $deploy docs $arguments
    done <<'END'
balancer = a||has no site
site = ../etc\nbalancer = a||is not a site name
site = "docs"\nbalancer = a||without quotes
site = docs||has no balancer
\357\273\277site = docs||has no balancer
site = docs\nbalancer = a||has no machines
# note\rsite = docs\r\nhost = a\r||line 3: "host" is not known
site = docs\n\nroot@a||line 3: expected KEY = VALUE
site = docs\nbalancer = -oProxyCommand=id||is not one host
site = docs\nbalancer = a, b||is not one host
site = docs\nbalancer = a\nmachines = a|-- true|cannot follow --
END
done

echo "== three sites"
printf '\357\273\277# From Windows\r\nsite=docs\r\n\r\nbalancer=%s\r\n  machines =  web-1\tweb-2\r\n' $LB > docs/deploy.conf
printf 'build = mkdir public && cp page public/index.html\r\ninclude = public' >> docs/deploy.conf
cat > api/deploy.conf <<END
site = api
balancer = $LB
machines = web-*
deadline = 20s 1ms
migrate = true && echo "\$(id -un) \$WORD" '\$HOME  * \\' "it's" >> /home/api/log
END
ends_with 0 '^docs: release 1 .* runs on web-1, web-2$' with_dash docs
ends_with 0 '^api: release 1 .* runs on web-1, web-2$' with_busybox api
before=$(running)
ends_with 0 '^shop: unchanged' with_busybox ~/shop
ends_with 0 '^api: unchanged' with_dash api HEAD
get /docs/ | grep 'Hello from the docs'
get /api/ | grep api
get / | grep 'from web-'
[ "$(migrations)" = "api secret \$HOME  * \\ it's" ]

echo "== a failure changes no machine"
commit
MIGRATE=false ends_with 1 'no machine keeps the change' with_busybox api
echo '[ "$(hostname)" = web-1 ]' >> api/prepare
commit
ends_with 1 'web-2 cannot run the release' with_dash api
grep 'prepare has failed' /tmp/said
git checkout -q HEAD~1 api/prepare
commit
sed 's/^balancer.*/balancer = root@nowhere/' api/deploy.conf > api/nowhere.conf
ends_with 1 'cannot connect to root@nowhere' with_dash api --conf nowhere.conf
[ "$(running)" = "$before" ]
[ "$(migrations | wc -l)" = 1 ]

echo "== Ctrl-C stops only the script"
# interrupt RESULT SHELL...: presses Ctrl-C during a migration that ends with the command RESULT. Like a terminal, it
# signals the whole process group.
interrupt() {
    MIGRATE="echo migrating; until rm /home/api/go 2> /dev/null; do sleep 0.1; done; $1" \
        setsid env --default-signal "${@:2}" ~/deploy api &
    wait_for 'grep -q ": migrating$" /tmp/said'
    kill -INT -- -$!
    wait $!
}
finish_migration() {
    ssh "$(grep -q 'web-1: migrating' /tmp/said && echo $ONE || echo $TWO)" touch /home/api/go
    wait_for '! ssh $LB scrimp releases api | grep rollout: > /dev/null'
}
ends_with 130 'the balancer continues' interrupt false busybox sh
finish_migration
[ "$(running)" = "$before" ]
ends_with 130 'the balancer continues' interrupt true dash
finish_migration
[ "$(running)" != "$before" ]
[ "$(running | sort -u | wc -l)" = 1 ]

echo "== the cleanup keeps five releases, and whatever is not a release or another user could have prepared"
wait_for '[ "$(ssh $ONE ls /srv/api/releases | wc -l)" = 2 ]'
PLANTED='"x /srv/precious" 000000000001 0-0000000-00000001'
ssh $ONE "cd /srv/docs/releases; mkdir -p /srv/precious $PLANTED; chown www-data /srv/precious 0-0000000-00000001
    ln -s /srv/precious 0-0000000-00000002"
for _ in 2 3 4 5 6; do commit; with_dash docs; done
wait_for '[ "$(ssh $ONE "ls /srv/docs/releases" | grep -o "^[1-9]-" | xargs)" = "2- 3- 4- 5- 6-" ]'
ssh $ONE "cd /srv/docs/releases; ls -d /srv/precious $PLANTED; journalctl -u scrimp-applier | grep 'an old release stays'"

echo "== a removed deployer is refused, and only its current releases stay valid"
ssh-keygen -q -t ed25519 -N '' -f ~/second
cat ~/.ssh/id_ed25519.pub ~/second.pub > ~/both
ends_with 0 'list 2 of deployers' with_dash docs --deployers ~/both
(cat api/deploy.conf; echo 'key = ~/second') > api/second.conf
ends_with 0 'list 3 of deployers' with_busybox api --conf second.conf --deployers ~/second.pub
ends_with 1 'nothing has changed' with_dash docs
ends_with 1 'has been removed' ssh $LB scrimp rollback docs
get /docs/
with_dash api --conf second.conf --deployers ~/.ssh/id_ed25519.pub

echo "== a deletion keeps the data"
ends_with 0 '^api: deleted' with_dash api --delete api
for host in $ONE $TWO; do ssh $host test ! -e /etc/scrimp/sites.d/api.toml; done
[ -n "$(migrations)" ]
