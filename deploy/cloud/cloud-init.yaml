#cloud-config
# Makes a new machine a backend of your cluster when it starts for the first time. Paste this file as user data; it works
# in all clouds that have cloud-init, with Debian, Ubuntu, Fedora, Alma, Amazon Linux and others. Get the invitation on a balancer:
#   scrimp invite --reusable web --domain example.com
# Then replace `install-your-application` below by the commands that put your program into /srv/app, and name it after `--`.
# It must listen at the port in the variable PORT.
#
# Each program on the machine can read user data, and so the invitation. With it, a machine can join and offer these domains, but
# gets no cluster key. `scrimp remove web` ends the invitation, and removes all machines that have used it.
write_files:
  - path: /root/scrimp-invitation
    permissions: "0600"
    content: |
      PASTE HERE THE OUTPUT OF scrimp invite --reusable

packages: [curl]

runcmd:
  # The address of install.sh is that of the release. This file is used only once, so try until the network works.
  - until curl -fsSL https://example.com/install.sh -o /run/install.sh && sh /run/install.sh; do sleep 5; done
  - install-your-application
  # This waits until a balancer answers, and starts the service scrimp-backend, which runs the program.
  - scrimp join - --app web:auto,domain=example.com,health=/up --directory /srv/app -- ./server < /root/scrimp-invitation
  - rm /root/scrimp-invitation
