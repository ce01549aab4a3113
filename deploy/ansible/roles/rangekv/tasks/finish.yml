- name: Drain retired nodes
  ansible.builtin.command: "{{ rangekv_ctl }} store drain {{ item }} --wait={{ rangekv_drain_seconds }}s"
  loop: "{{ rangekv_leaving }}"

# A node that is removed while it runs does not answer its last commands. The id protects a successor at the same address.
- name: Stop retired nodes, if their machines answer
  ansible.builtin.shell: if grep -qsxF 'id = "{{ item }}"' /etc/rangekv/rangekv.toml; then systemctl disable --now rangekv; fi
  delegate_to: "{{ item }}"
  ignore_unreachable: true
  loop: "{{ rangekv_leaving }}"

- name: Remove retired nodes
  ansible.builtin.command: "{{ rangekv_ctl }} store remove {{ rangekv_stores[item] }}"
  loop: "{{ rangekv_leaving }}"
  register: rangekv_removal
  until: rangekv_removal is succeeded
  retries: "{{ rangekv_wait_seconds | int // 3 + 1 }}"
  delay: 3

- name: Wait until the cluster survives the loss of any one node
  ansible.builtin.shell: |
    for node in {{ ansible_play_hosts | join(' ') }}; do
      {{ rangekv_ctl }} store can-stop "$node" --dry-run --wait={{ rangekv_wait_seconds }}s || exit
    done
  changed_when: false

- ansible.builtin.import_tasks: secrets.yml

- ansible.builtin.include_tasks: backup.yml
  when: rangekv_backups | selectattr('target') | list | length > 0
