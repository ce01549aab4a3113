- ansible.builtin.import_tasks: check.yml
- ansible.builtin.import_tasks: certificates.yml

# These come first, because the cluster may need them for its quorum.
- ansible.builtin.include_tasks: start.yml
  when: ansible_facts.rangekv.cluster != '' and not ansible_facts.rangekv.running

- ansible.builtin.import_tasks: directories.yml

- name: List the stores
  ansible.builtin.command: "{{ rangekv_ctl }} --json store list"
  delegate_to: "{{ rangekv_member }}"
  run_once: true
  register: rangekv_store_list
  changed_when: false
  when: rangekv_members | length > 0

- ansible.builtin.include_tasks: wiped.yml
  when: ansible_facts.rangekv.cluster == '' and inventory_hostname in rangekv_stores

- name: Name successors before they join, so that each range is copied once
  ansible.builtin.command: "{{ rangekv_ctl }} store replace {{ item }} {{ hostvars[item].rangekv_successor }}"
  delegate_to: "{{ rangekv_member }}"
  run_once: true
  loop: "{{ rangekv_leaving }}"
  when: hostvars[item].rangekv_successor is defined

- ansible.builtin.include_tasks: start.yml
  when: ansible_facts.rangekv.cluster == ''

# If an earlier run has broken a node, this run ends here, before it restarts another one.
- ansible.builtin.import_tasks: ready.yml
  when: not ansible_facts.rangekv.outdated or ansible_facts.rangekv.cluster == ''

- name: Inspect the nodes that were started
  rangekv_facts: {revision: "{{ rangekv_revision }}"}
  when: not ansible_facts.rangekv.running or ansible_facts.rangekv.cluster == ''

- name: Record that the cluster exists
  ansible.builtin.copy:
    dest: "{{ rangekv_id_file }}"
    content: "{{ ansible_facts.rangekv.cluster }}\n"
    mode: "0644"
  delegate_to: localhost
  become: false
  run_once: true
  when: rangekv_id_file is not file

# This drops `bootstrap` and updates `join`. Outdated nodes get their flags one by one, in case a flag is wrong.
- ansible.builtin.import_tasks: configure.yml
  when: not ansible_facts.rangekv.outdated
