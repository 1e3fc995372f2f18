# Runs after fleet.sh, on the machine 10.0.0.50. Starts SeaweedFS, an S3 server, with the bucket of the README and the
# credentials of seed-stores.md.
echo '{"identities": [{"name": "a", "credentials": [{"accessKey": "KEY-ID", "secretKey": "SECRET"}], "actions": ["Admin"]}]}' > /tmp/s3.json
systemd-run /root/weed mini -dir=/tmp -ip=10.0.0.50 -master.telemetry=false -s3.config=/tmp/s3.json -bucket=my-bucket

# Write a first object, because a busy SeaweedFS can take longer for that than `scrimp init` waits.
put() {
    curl -fsS -T /etc/hostname --user KEY-ID:SECRET --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        http://10.0.0.50:8333/my-bucket/first
}
wait_for 'put 2> /tmp/said'
ends_with 22 403 curl -fsS http://10.0.0.50:8333/my-bucket/first
