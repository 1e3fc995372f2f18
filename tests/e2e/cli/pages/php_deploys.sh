# Runs after fleet.sh, on the laptop of guides/php.md. IMAGE is the URL of an upload.
cd ~/blog
ssh root@10.0.0.11 'echo "<?php echo 1;" > /srv/blog/uploads/x.php'
for path in /wp-content/uploads/x.php /.user.ini /wp-includes/version.php; do ends_with 22 404 get $path; done

# commit NUMBER: the page /slow.php prints the number from its own file, and later the number from another file.
commit() {
    echo "<?php echo $1, ' '; usleep(500000); require \$_SERVER['DOCUMENT_ROOT'] . '/part.php';" > public/slow.php
    echo "$1" > public/part.php
    git add . && git commit -qm "Release $1"
}
visit() { get /slow.php && get /first/ -o /dev/null && curl -fsS -o /dev/null "$IMAGE"; }
echo '<?php fastcgi_finish_request(); sleep(8); touch("/srv/blog/uploads/finished");' > public/after.php
commit 1
sh ~/deploy .
repeat visit

echo "== a script goes on after its response"
get /after.php
ssh root@10.0.0.11 scrimp restart blog
wait_for 'get /wp-content/uploads/finished'

echo "== a syntax error that the migration does not meet"
echo '<?php if (' > public/index.php
commit 0
ends_with 1 'blog is as it was before' sh ~/deploy .
git reset --hard HEAD~1
ssh root@10.0.0.11 journalctl -t blog | grep 'PHP Parse error'

for number in 2 3 4 5 6; do commit $number; sh ~/deploy .; done
[ "$(visit)" = '6 6' ]
ssh root@10.0.0.1 scrimp rollback blog
[ "$(visit)" = '5 5' ]
stop
diff /dev/null /tmp/failed
[ -z "$(awk '$1 != $2 || $1 == 0' /tmp/done)" ]
wait_for '[ "$(ssh root@10.0.0.11 "ls -d /tmp/scrimp-php-*" | wc -l)" = 1 ]'
