# Runs on the machine 10.0.0.50. Starts moto, an emulator of S3, with the bucket of the README.
systemd-run --setenv PYTHONPATH=/opt/moto python3 -m moto.server --host 10.0.0.50 --port 9000
curl -fsS --retry 60 --retry-delay 1 --retry-all-errors -X PUT http://10.0.0.50:9000/my-bucket
