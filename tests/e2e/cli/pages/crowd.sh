# Runs on the laptop of guides/cache.md. 200 visitors open one page, each with a click id and cookies of its own.
# Every second one sends the headers of a prefetch in Chromium.
visitors=()
pages=$(mktemp -d)
for number in $(seq 200); do
    cookies="_ga=GA1.1.$number; _gid=GA1.2.$number; _fbp=fb.1.$number; cookieyes-consent=consentid:$number,consent:yes"
    visitors+=(--next "https://$DOMAIN/hello-world/?utm_source=facebook&fbclid=IwAR$number" -b "$cookies")
    visitors+=(-f --max-time 60 -o "$pages/$number")
    [ $((number % 2)) = 0 ] || visitors+=(-H 'Sec-Purpose: prefetch' -H 'Sec-Speculation-Tags: null')
done

# One process sends all requests. Starting 200 could take longer than the page is fresh.
curl --no-progress-meter --parallel --parallel-max 20 "${visitors[@]:1}"
[ "$(grep -l '<title>Hello world' "$pages"/* | wc -l)" = 200 ]
