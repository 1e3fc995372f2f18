# Runs after fleet.sh, on the only backend of guides/django.md. Its site was deployed by the old script.
release good
deploy good
runs_only good
files() { find /etc/scrimp -type f -exec sha256sum {} + | sort; }
before=$(files)
repeat get /
anew() { rm -rf /srv/bad; release bad; }

echo "== bad input"
ends_with 78 'site name' scrimp deploy ../shop /srv/good
ends_with 78 'is taken' scrimp deploy other /srv/good
while IFS='|' read -r change message; do
    anew
    (cd /srv/bad && eval "$change")
    ends_with 78 "$message" deploy bad
done <<'END'
echo '[node]' >> scrimp.toml|not known here
sed -i 's/user = "shop"/user = "root"/' scrimp.toml|root
sed -i 's/^domains = ./&"other.org", /' scrimp.toml|invite --renew web-1 .*other.org
sed -i 's/files = "static"/files = "."/' scrimp.toml|would get scrimp.toml
sed -i 's/files = "static"/files = ".."/' scrimp.toml|would get scrimp.toml
sed -i 's#files = "static"#&\nhealth = "/missing"#' scrimp.toml|shop-static does not respond with its new settings
rm -r static|cannot enter /srv/bad/static
: > scrimp.toml|is empty
chown shop manage.py|can change /srv/bad/manage.py
chmod o+w .|can change /srv/bad
END

echo "== a wrong password, with and without a migration"
anew
ln -s /srv/shop/uploads /srv/bad/uploads
sed -i s/CHANGE-ME/wrong-password/ /root/bad.env
ends_with 1 'step `migrate` has failed' deploy bad
ends_with 1 'step `restart` has failed' scrimp deploy shop /srv/bad --set-environment - < /root/bad.env
if grep -r wrong-password /etc/scrimp /run/scrimp-deploy; then false; fi

echo "== a worker that exits puts back the program before it, even while another site's file is broken"
anew
echo '[broken' > /etc/scrimp/sites.d/other.toml
echo 'exit 3' > /srv/bad/jobs.sh
ends_with 1 'The migration ran, and is not undone' deploy bad
grep 'shop is as it was before' /tmp/said
rm /etc/scrimp/sites.d/other.toml
runs_only good
[ "$(files)" = "$before" ]
ends_with 0 '^shop: unchanged$' deploy good
ends_with 7 'typed shop' scrimp run jobs -- sh -c 'echo "$(cat) $(id -un)"; exit 7' <<< typed
# The command must not get root's terminal.
[ "$(script -qec 'tty; scrimp run shop -- tty' /dev/null < /dev/null | grep -o '/dev/pts/[0-9]*' | sort -u | wc -l)" = 2 ]

echo "== HUP and a closed output stop nothing, and a second deploy waits"
release next
scrimp deploy shop /srv/next --set-environment /root/next.env -- sh -c 'until [ -e /srv/go ]; do echo waiting; sleep 0.2; done' &> >(head -n 2) &
command=$!
wait_for 'pgrep -u shop -f /srv/go'
deploy next > /tmp/second 2>&1 &
second=$!
wait_for 'grep "waiting up to 30m for another deploy" /tmp/second'
kill -HUP $command
touch /srv/go
wait $command
wait $second
grep -x 'shop: unchanged' /tmp/second
runs_only next
stop
diff /dev/null /tmp/failed

echo "== a mistyped login server"
anew
echo 'auth = "typo.example.org"' >> /srv/bad/scrimp.toml
ends_with 1 'knows no login server typo.example.org' deploy bad
runs_only next

echo "== the rules of one release never apply to another"
sed -i 's#/srv/next#/srv/good#' /etc/scrimp/sites.d/shop.toml
ends_with 1 'runs another release than its site has' scrimp reload
