#cloud-config
# Makes a new machine a backend of your cluster when it starts for the first time. Paste this file as user data; it works
# in all clouds that have cloud-init, with Debian, Ubuntu, Fedora, Alma, Amazon Linux and others. Get the line on a balancer:
#   scrimp invite --reusable web --domain example.com
# Then name your application below, and replace `your-application` by the commands that start it.
#
# Each program on the machine can read user data, and so the line. With it, a machine can join and offer these domains, but
# gets no cluster key. `scrimp remove web` ends the line, and expels all machines that have used it.
write_files:
  - path: /root/scrimp-invitation
    permissions: "0600"
    content: |
      PASTE HERE THE LINE FROM scrimp invite --reusable

packages: [curl]

runcmd:
  # The address of install.sh is that of the release. This file is used only once, so try until the network works.
  - until curl -fsSL https://example.com/install.sh -o /run/install.sh && sh /run/install.sh; do sleep 5; done
  - systemctl start your-application
  # This waits until a balancer answers, and starts the service scrimp-backend.
  - scrimp join - --app web:8080,domain=example.com,health=/up < /root/scrimp-invitation
  - rm /root/scrimp-invitation
