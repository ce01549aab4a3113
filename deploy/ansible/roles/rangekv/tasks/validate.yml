# The node's own files stay as they are, so a wrong flag does not even harm its next restart.
- name: Write a draft of the flags
  rangekv_files: {directory: /etc/rangekv/draft, files: "{{ rangekv_configuration }}"}
  no_log: true

- name: Check the draft as the node's user, and in its sandbox
  ansible.builtin.shell: |
    trap 'rm -r /etc/rangekv/draft' EXIT
    {{ rangekv_is_0_2_0 }} || systemd-run --quiet --wait --pipe --collect --uid=rangekv -p ProtectSystem=full -p ProtectHome=yes \
      -p TemporaryFileSystem=/var/lib/private:ro -p BindPaths=-/var/lib/private/rangekv -p EnvironmentFile=/etc/rangekv/draft/rangekv.env \
      /usr/bin/rangekv start --config /etc/rangekv/draft/rangekv.toml --check
  changed_when: false
