- name: Copy the package
  ansible.builtin.copy: {src: "{{ rangekv_package }}", dest: /var/cache/rangekv.deb, mode: "0644"}

# The module `apt` would skip another build with the same version, and can't go on after an interrupted dpkg.
- name: Install the package, which restarts nothing
  ansible.builtin.shell: |
    set -e
    [ -z "$(ls /var/lib/dpkg/updates)" ] || dpkg --force-confold --configure --pending
    apt-get install --yes --reinstall --allow-downgrades --no-install-recommends \
      -o DPkg::Lock::Timeout={{ rangekv_wait_seconds }} -o DPkg::Options::=--force-confold /var/cache/rangekv.deb
  environment:
    DEBIAN_FRONTEND: noninteractive
    # Ubuntu's needrestart would restart the node without can-stop.
    NEEDRESTART_SUSPEND: "1"

- name: Adapt the unit if it is that of release 0.2.0
  ansible.builtin.shell:
    cmd: |
      set -e
      file=/etc/systemd/system/rangekv.service.d/release-0.2.0.conf
      if {{ rangekv_is_0_2_0 }}; then install -D -m 644 /dev/stdin $file; else rm -f $file; fi
      systemctl daemon-reload
    stdin: "{{ lookup('file', 'release-0.2.0.conf') }}"

# A stopped node has nothing to lose by trying, and the cluster may need it even if its backup fails.
- ansible.builtin.import_tasks: validate.yml
  when: ansible_facts.rangekv.running

- ansible.builtin.import_tasks: configure.yml
