# Runs after fleet.sh, on the backend of guides/php.md. Requests a page from one FPM through `scrimp php` and nginx in turns.
# The last line is the ratio of the CPU times. They include FPM, but neither the client nor the database.
root=$(echo /srv/blog/releases/*/public) server=$(pgrep -f '^scrimp php')
port=$(tr '\0' '\n' < "/proc/$server/environ" | sed -n 's/^PORT=//p')
cat > /tmp/nginx.conf <<END
user blog; pid /tmp/nginx.pid; events {}
http { access_log off; fastcgi_buffers 64 8k; server {
    listen 127.0.0.1:8080; root $root;
    location / { try_files \$uri /index.php; }
    location = /index.php { include /etc/nginx/fastcgi.conf; fastcgi_param HTTPS on; fastcgi_pass unix:$(echo /tmp/scrimp-php-*/fpm.sock); }
} }
END
nginx -c /tmp/nginx.conf
python3 - "$port" "$DOMAIN" <<'END'
import glob, http.client, subprocess, sys

def times():
    processes = subprocess.check_output(["pgrep", "-u", "blog"], text=True).split()
    return {file: int(open(file).read().split()[0]) for pid in processes for file in glob.glob(f"/proc/{pid}/task/*/schedstat")}

servers, totals = [http.client.HTTPConnection("127.0.0.1", port) for port in (int(sys.argv[1]), 8080)], [0, 0]
for turn in range(-40, 400):
    server, before = servers[turn % 2], times()
    server.request("GET", "/hello-world/", headers={"Host": sys.argv[2], "X-Forwarded-Proto": "https"})
    assert b"Welcome to WordPress" in server.getresponse().read()
    if turn >= 0:
        totals[turn % 2] += sum(time - before.get(file, 0) for file, time in times().items())
print("milliseconds for a page, with scrimp and with nginx:", [total / 200e6 for total in totals])
print(totals[0] / totals[1])
END
