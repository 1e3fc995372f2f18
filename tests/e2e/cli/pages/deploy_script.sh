# Runs after fleet.sh, on the laptop of guides/first-site.md. One copy of the script deploys the shop and two more sites.
ONE=root@10.0.0.11
TWO=root@10.0.0.12
cmp ~/deploy <(ssh $ONE cat /usr/share/doc/scrimp/examples/deploy)

# The second host runs the script with BusyBox and its commands. So does the laptop, in `with_busybox`.
INSTALL_BUSYBOX='mkdir /opt/busybox; busybox --install -s /opt/busybox'
eval "$INSTALL_BUSYBOX"
ssh $TWO "$INSTALL_BUSYBOX; echo 'PATH=/opt/busybox:\$PATH' > .bashrc"
ssh $TWO 'command -v sh' | grep busybox
with_busybox() { PATH=/opt/busybox:$PATH sh ~/deploy "$@"; }
with_dash() { dash ~/deploy "$@"; }

# ends_as STATUS FIRST SECOND COMMAND...: the command exits with the status, and its summary has these two outcomes.
ends_as() { ends_with "$1" '' "${@:4}" && [ "$(tail -n 2 /tmp/said)" = "$ONE: $2"$'\n'"$TWO: $3" ]; }
commit() { git add . && git commit -qm Change --allow-empty; }
migrations() { for host in $ONE $TWO; do ssh $host 'touch /home/api/log; wc -l < /home/api/log'; done | xargs; }

git init -q ~/'my sites' && cd ~/'my sites'
mkdir -p docs/public api
echo 'Hello from the docs' > docs/public/index.html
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
hosts = a||has no site
site = ../etc\nhosts = a||is not a site name
site = "docs"\nhosts = a||without quotes
site = docs||there is no host
\357\273\277site = docs||there is no host
site = docs\nhost = a||line 2: "host" is not known
# note\rsite = docs\r\nhost = a\r||line 3: "host" is not known
site = docs\n\nroot@a||line 3: expected KEY = VALUE
site = docs\nhosts = a\nhosts = b||line 3: hosts is set twice
site = docs\nhosts = -oProxyCommand=id||is not a host
site = docs\nhosts = a, b||is not a host
site = docs\nhosts = a|nowhere|no commit nowhere
site = docs\nhosts = a|-- true|cannot follow --
END
    HOSTS='' ends_with 2 'there is no host' $deploy docs
    cp docs/deploy.conf docs/public
    ends_with 2 'has no scrimp.toml' $deploy docs/public
    rm docs/public/deploy.conf
done

echo "== three sites"
printf '\357\273\277# From Windows\r\nsite=docs\r\n\r\n  hosts =  %s\t%s' $ONE $TWO > docs/deploy.conf
cat > api/deploy.conf <<END
site = api
hosts = $ONE $TWO
migrate = true && echo "\$(id -un) \$WORD" '\$HOME  * \\' "it's" >> /home/api/log
END
ends_as 0 deployed deployed with_dash docs
ends_as 0 deployed deployed with_busybox api --deadline '20s 1ms'
# At full size the shop is not up to date yet, because guides/deploy.md ends with another commit in its repository.
ends_with 0 "^$TWO: " with_dash ~/shop
ends_as 0 unchanged unchanged with_busybox ~/shop
ends_as 0 unchanged unchanged with_dash api HEAD
get /docs/ | grep 'Hello from the docs'
get /api/ | grep api
get / | grep 'from web-'
[ "$(migrations)" = '1 0' ]
[ "$(ssh $ONE cat /home/api/log)" = "api secret \$HOME  * \\ it's" ]

echo "== the migration runs on the first host that changes"
commit
HOSTS=$ONE MIGRATE='' ends_with 0 "^$ONE: deployed" with_dash api
ssh $TWO 'rm /home/api/log'
ends_as 0 unchanged deployed with_dash api
[ "$(migrations)" = '1 1' ]

echo "== failures"
commit
MIGRATE=false ends_as 1 failed 'not tried' with_busybox api
echo '[ "$(hostname)" = web-1 ]' > docs/prepare
commit
ends_as 1 deployed failed with_dash docs
HOSTS="root@nowhere $TWO" ends_with 1 '^root@nowhere: failed$' with_dash docs
ends_as 1 failed 'not tried' with_dash docs --help
rm docs/prepare

echo "== Ctrl-C"
# interrupt SHELL...: presses Ctrl-C during the migration. Like a terminal, it signals the whole process group.
interrupt() {
    MIGRATE='echo migrating; until rm /home/api/go 2> /dev/null; do sleep 0.1; done; false' \
        setsid env --default-signal "$@" ~/deploy api &
    wait_for 'grep -q ^migrating /tmp/said'
    kill -INT -- -$!
    wait $!
}
for shell in dash 'busybox sh'; do
    ends_as 130 'failed (interrupted, but the deploy may still finish there)' 'not tried' interrupt $shell
    ssh $ONE 'touch /home/api/go; flock /run/scrimp-releases-api.lock true'
done

echo "== the cleanup keeps five releases, and whatever another user could have prepared"
commit
for host in $ONE $TWO; do
    ssh $host 'cd /srv/docs/releases; mkdir /srv/precious; chown www-data /srv/precious
        mkdir -p "x /srv/precious" bad000000000/uploads; chown www-data bad000000000/uploads
        ln -s /srv/precious bad000000001; touch -h -t 199901010000 x* bad*
        for day in 1 2 3 4 5; do mkdir 00000000000$day; touch -t 20010${day}010000 00000000000$day; done'
done
ends_as 0 deployed deployed with_busybox docs
[ "$(grep -c 'the old release bad.* is not deleted' /tmp/said)" = 4 ]
# The release that has failed on the second host is gone, although it is newer than these.
[ "$(ssh $ONE 'cd /srv/docs/releases; echo 00000000000?')" = '000000000004 000000000005' ]
[ "$(ssh $TWO 'cd /srv/docs/releases; echo 00000000000?')" = '000000000003 000000000004 000000000005' ]
for host in $ONE $TWO; do ssh $host 'cd /srv/docs/releases; ls -d /srv/precious x* bad000000000/uploads'; done
get /docs/
