# Runs on the laptop of guides/cache.md. The administrator and an anonymous visitor take turns.
. ~/blog/blog.env
get /wp-login.php -c /tmp/jar -d "log=admin&pwd=$ADMIN_PASSWORD"
wait_for 'status / > /dev/null; is_hit /'
for path in / /hello-world/ '/?s=a.css' '/?s=a.css'; do
    [[ $(get "$path" -b /tmp/jar) = *Howdy* ]]
    [[ $(get "$path") != *Howdy* ]]
    wait_for "is_hit '$path' -b _ga=1"
done
