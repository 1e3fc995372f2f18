# The content of the deb, rpm and apk packages. `deploy/packages/build` calls nfpm with it, once for each format and
# architecture, in a folder that has the program, its completions, man pages and documentation. The variables come
# from there.
name: scrimp
arch: ${ARCH}
version: ${VERSION}
section: net
priority: optional
maintainer: ${MAINTAINER}
homepage: ${HOMEPAGE}
license: MIT
description: |-
  load balancer that finds its backends by itself
  scrimp is one small program for sites on two to ten cheap servers.
  Balancers and backends find each other and need no other service.

contents:
  - { src: scrimp, dst: /usr/bin/scrimp, file_info: { mode: 0755 } }
  - { src: scrimp.bash, dst: /usr/share/bash-completion/completions/scrimp, file_info: { mode: 0644 } }
  - { src: scrimp.fish, dst: /usr/share/fish/vendor_completions.d/scrimp.fish, file_info: { mode: 0644 } }
  - { src: scrimp.zsh, dst: /usr/share/zsh/site-functions/_scrimp, file_info: { mode: 0644 } }
  - { src: "man/*.1.gz", dst: /usr/share/man/man1/, file_info: { mode: 0644 } }

  # There is no file in /etc/scrimp: nothing to merge at an upgrade, and nothing of yours is lost at a removal.
  - { src: doc, dst: /usr/share/doc/scrimp, type: tree }
  # Minimal systems leave out /usr/share/doc, except for files named copyright.
  - { src: licenses.txt, dst: /usr/share/doc/scrimp/copyright, file_info: { mode: 0644 } }
  - { src: changelog.gz, dst: /usr/share/doc/scrimp/changelog.gz, packager: deb, file_info: { mode: 0644 } }
  - { src: deploy/packages/lintian-overrides, dst: /usr/share/lintian/overrides/scrimp, packager: deb, file_info: { mode: 0644 } }
  - { src: deploy/packages/needrestart.conf, dst: /etc/needrestart/conf.d/scrimp.conf, type: config|noreplace, file_info: { mode: 0644 } }

  - { src: deploy/systemd/scrimp-lb.service, dst: /usr/lib/systemd/system/scrimp-lb.service, file_info: { mode: 0644 } }
  - { src: deploy/systemd/scrimp-lb.socket, dst: /usr/lib/systemd/system/scrimp-lb.socket, file_info: { mode: 0644 } }
  - { src: deploy/systemd/scrimp-backend.service, dst: /usr/lib/systemd/system/scrimp-backend.service, file_info: { mode: 0644 } }
  - { src: deploy/systemd/scrimp-applier.service, dst: /usr/lib/systemd/system/scrimp-applier.service, file_info: { mode: 0644 } }
  # Alpine has OpenRC in place of systemd.
  - { src: deploy/openrc/scrimp.initd, dst: /etc/init.d/scrimp-lb, packager: apk, file_info: { mode: 0755 } }
  - { src: deploy/openrc/scrimp.initd, dst: /etc/init.d/scrimp-backend, packager: apk, file_info: { mode: 0755 } }
  - { src: deploy/openrc/scrimp-applier.initd, dst: /etc/init.d/scrimp-applier, packager: apk, file_info: { mode: 0755 } }

scripts:
  postinstall: deploy/packages/after-install
  preremove: deploy/packages/before-remove
  postremove: deploy/packages/after-remove

deb:
  compression: xz
rpm:
  # The default is the name of this machine, so two builds would differ.
  buildhost: localhost
  compression: xz
apk:
  scripts:
    postupgrade: deploy/packages/after-install
