# Runs on the laptop of guides/django.md, with two balancers.
cd ~/shop
sed -i '/^port = "auto"/a cache = "1h"' scrimp.toml
cat >> shop/urls.py <<'END'
import time
from django.urls import re_path
urlpatterns += [
    re_path("^me", lambda request: HttpResponse(str(request.user))),
    path("slow", lambda request: HttpResponse(time.sleep(2) or str(time.time()))),
    path("release", lambda request: HttpResponse(open("release").read())),
]
END
echo 'cp release static/release.html' >> prepare
commit() { echo "$1" > release; git add . && git commit -qm "$1"; }
# serves RELEASE: both balancers have it at once, from the program and from the files.
serves() {
    for at in 1 2; do for path in /release /static/release.html "/release?$1"; do
        [ "$(get "$path" --connect-to ::10.0.0.$at:)" = "$1" ]
        is_hit "$path" --connect-to ::10.0.0.$at:
    done; done
}
visit() { get '/static/release.html#[1-50]' && get /release; }
commit one
sh ~/deploy .
serves one

ssh root@10.0.0.11 scrimp run shop -- env DJANGO_SUPERUSER_PASSWORD=secret python3 manage.py createsuperuser --no-input --username alice --email a@example.org
get /admin/login/ -c /tmp/jar -o /dev/null
get /admin/login/ -b /tmp/jar -c /tmp/jar -e "https://$DOMAIN/" -d "username=alice&password=secret&csrfmiddlewaretoken=$(awk '/csrftoken/ { print $7 }' /tmp/jar)"
for path in /me /me/a.css /me; do
    [ "$(get $path -b /tmp/jar)" = alice ]
    [ "$(get $path)" = AnonymousUser ]
    is_hit $path
done

echo "== a watch stores nothing, but a crowd still shares one request"
ssh root@10.0.0.11 scrimp restart shop --watch 20s &
wait_for 'status /release | grep detail=deploy'
status /release | grep detail=deploy
[ "$(h2load -n 20 -c 20 -v "https://$DOMAIN/slow" | grep -c 'scrimp; hit')" -ge 15 ]
wait $!

repeat visit
echo "== a copy hides no broken release"
echo 'urlpatterns.insert(0, path("", lambda request: 1 / 0))' >> shop/urls.py
get /
commit broken
ends_with 1 'smoke test' sh ~/deploy .
git reset --hard HEAD~1
commit two
sh ~/deploy .
serves two
ssh root@10.0.0.1 scrimp rollback shop
serves one
stop
diff /dev/null /tmp/failed
