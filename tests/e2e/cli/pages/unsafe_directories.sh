# Runs after fleet.sh, on web-1, which deploys to itself through the balancer. An intruder is www-data, and wants to become root.
SCRIPT=${SCRIPT:-/usr/share/doc/scrimp/examples/deploy}

# acl.py access|default PERMISSIONS PATH: like `setfacl -m user:www-data:PERMISSIONS`, which the machine may lack.
cat > /tmp/acl.py <<'END'
import os, pwd, struct, sys
kind, permissions, path = sys.argv[1:]
entries = [(0x01, 7, 0), (0x02, int(permissions), pwd.getpwnam("www-data").pw_uid), (0x04, 7, 0), (0x10, 7, 0), (0x20, 5, 0)]
os.setxattr(path, f"system.posix_acl_{kind}", struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries))
END
acl() { python3 /tmp/acl.py "$@"; }

git init -q ~/wiki && cd ~/wiki
printf 'site = wiki\nbalancer = root@10.0.0.1\nmachines = web-1\n' > deploy.conf
printf '[[program]]\nname = "wiki"\ncommand = ["sleep", "1000"]\nuser = "www-data"\n' > scrimp.toml
echo 'touch /root/prepared' > prepare
# This file is unpacked after `prepare`, which gives the intruder time to replace that.
truncate -s 30M zeros
git add . && git -c user.name=Reader -c user.email=reader@example.com commit -qm First

echo "== an intruder who owns the site's directory replaces prepare"
install -d -o www-data /srv/wiki
runuser -u www-data -- sh -ec 'cd /srv/wiki; mkdir releases; python3 /tmp/acl.py default 7 releases
    echo "touch /root/intruder" > prepare; touch ready
    until [ -e /tmp/give-up ]; do for file in releases/*/prepare; do [ ! -e $file ] || exec mv -f prepare $file; done; done' &
wait_for '[ -e /srv/wiki/ready ]'
ends_with 1 'web-1 cannot run the release' sh "$SCRIPT" .
touch /tmp/give-up
wait $!
[ ! -e /root/intruder ]
grep 'can change /srv/wiki,' /tmp/said

echo "== root writes nothing below an unsafe directory"
git rm -q zeros && git -c user.name=Reader -c user.email=reader@example.com commit -qm Second
reset() { rm -rf /srv/wiki /opt/disk; chmod 755 /srv; mkdir /opt/disk; }
while IFS='|' read -r change unsafe; do
    reset
    eval "$change"
    before=$(find /srv/wiki /opt/disk 2>&1 || true)
    ends_with 1 "can change $unsafe[,:]" sh "$SCRIPT" . < /dev/null
    [ "$(find /srv/wiki /opt/disk 2>&1 || true)" = "$before" ]
done <<END
chmod 1777 /srv|/srv
install -d -m 775 -g www-data /srv/wiki|/srv/wiki
mkdir -p /srv/wiki/releases; chmod 1777 /srv/wiki/releases|/srv/wiki/releases
mkdir /srv/wiki; acl access 7 /srv/wiki|/srv/wiki
mkdir /srv/wiki; acl default 7 /srv/wiki|/srv/wiki
ln -s /opt/disk /srv/wiki; chown -h www-data /srv/wiki|/srv/wiki
ln -s /opt/disk/wiki /srv/wiki; mkdir /opt/disk/wiki; chown www-data /opt/disk|/opt/disk
END
[ ! -e /root/prepared ]
ends_with 78 'cannot read' scrimp deploy --check-directory copy /srv/missing/../../tmp

echo "== a user's own tool can check a directory"
reset
mkdir -p /srv/wiki/v1/half
scrimp deploy --check-directory copy /srv/wiki/v1
for path in /srv/wiki/v1/half /srv/wiki/v1; do
    chown www-data $path
    ends_with 78 "can change $path," scrimp deploy --check-directory copy /srv/wiki/v1
done

echo "== root's own link, a group that is inherited, and an ACL for reading are safe"
reset
ln -s /opt/disk /srv/wiki
install -d -m 2755 -g www-data /opt/disk/releases
acl access 5 /opt/disk
ends_with 0 'runs on web-1$' sh "$SCRIPT" .

echo "== a complete release that another user has taken is not started again"
git -c user.name=Reader -c user.email=reader@example.com commit -qm Third --allow-empty
sh "$SCRIPT" .
first=$(ls -d /opt/disk/releases/* | sort -V | head -n 1)
chown www-data "$first"
ends_with 1 "can change $first," ssh root@10.0.0.1 scrimp rollback wiki

echo "== scrimp deploy refuses what an ACL opens to another user"
for path in /srv/copy /srv/copy/v1 /srv/copy/v1/scrimp.toml /srv/copy/v1/code /srv/copy/wiki.env; do
    rm -rf /srv/copy
    mkdir -p /srv/copy/v1
    cp scrimp.toml /srv/copy/v1
    touch /srv/copy/v1/code /srv/copy/wiki.env
    acl access 7 $path
    runuser -u www-data -- test -w $path
    ends_with 78 "can change $path:" scrimp deploy copy /srv/copy/v1 --set-environment /srv/copy/wiki.env
done

echo "== scrimp deploy takes no variables from another user's named pipe"
rm -f /srv/copy/wiki.env
runuser -u www-data -- mkfifo /tmp/wiki.env
ends_with 78 'can change /tmp/wiki.env:' timeout 20 scrimp deploy copy /srv/copy/v1 --set-environment /tmp/wiki.env
