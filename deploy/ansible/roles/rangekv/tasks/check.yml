# Changes nothing.
- name: Read the package
  ansible.builtin.stat: {path: "{{ rangekv_package }}", follow: true, checksum_algorithm: sha256, get_mime: false}
  delegate_to: localhost
  become: false
  run_once: true
  register: rangekv_package_file

- name: Check the inventory
  ansible.builtin.fail: {msg: "{{ problem }}"}
  when: problem | length > 0
  vars:
    reserved: "{{ rangekv_flags | intersect(rangekv_own_flags | list + ['join', 'bootstrap', 'bootstrap-members']) }}"
    successors: "{{ rangekv_retired | map('extract', hostvars) | map(attribute='rangekv_successor') | select('defined') | list }}"
    problem: >-
      {{ "This role does not support --check." if ansible_check_mode
      else "rangekv_package: there is no file '%s'." % rangekv_package if not rangekv_package_file.stat.exists
      else "The group rangekv needs three hosts or more." if groups.rangekv | length < 3
      else "%s is in both rangekv and rangekv_retired." % inventory_hostname if inventory_hostname in rangekv_retired
      else "Each rangekv_successor must be in the group rangekv: %s." % successors if successors is not subset(groups.rangekv)
      else "Remove %s from rangekv_flags: the role sets that." % reserved if reserved
      else "" }}

- name: Note each host's backup
  ansible.builtin.set_fact:
    rangekv_backup:
      host: "{{ inventory_hostname }}"
      target: "{{ rangekv_backup_target }}"
      directory: "{{ rangekv_backup_directory }}"
      uses_key: "{{ rangekv_uses_key }}"

- name: Inspect the nodes
  rangekv_facts: {revision: "{{ rangekv_revision }}"}

- name: Refuse to found a second cluster
  ansible.builtin.fail:
    msg: >-
      None of {{ ansible_play_hosts | join(', ') }} has data, but a cluster may exist. Include one of its members in this run.
      A new cluster needs all hosts of the inventory, no retired ones, and no file {{ rangekv_id_file }}.
  run_once: true
  when:
    - not rangekv_members
    - rangekv_id_file is file or rangekv_retired | length > 0 or groups.rangekv is not subset(ansible_play_hosts)

- name: Refuse the hosts or the certificates of another cluster
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} belongs to cluster {{ ansible_facts.rangekv.cluster }}, and {{ rangekv_certs }} is not the
      directory of that cluster. Correct the inventory or rangekv_certs, or restore the directory.
  vars:
    trusted: "{{ ansible_facts.rangekv.authorities }}"
  when:
    - ansible_facts.rangekv.cluster != ''
    # A machine with a new system disk has its data, and no certificates.
    - >-
      ansible_facts.rangekv.cluster != (rangekv_recorded_id or rangekv_clusters | select | first)
      or not (trusted | select('in', rangekv_authorities) | list if trusted else rangekv_recorded_id)

- name: Refuse to overwrite the key of existing backups
  ansible.builtin.fail:
    msg: >-
      {{ rangekv_certs }}/backup.key lacks the key with which {{ inventory_hostname }} encrypts backups. Keep that key, from the first
      line of /etc/rangekv/certs/backup.key there, in a line below the new one.
  when:
    - rangekv_uses_key and ansible_facts.rangekv.backup_key != ''
    - ansible_facts.rangekv.backup_key not in rangekv_backup_keys.split() | map('hash', 'sha256') | list

# The role would replace that node's certificate, and the node could not start again.
- name: Refuse a host with the data of another node
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} has the data of node {{ ansible_facts.rangekv.name }}, and a node can't be renamed. Correct the
      host's name or address in the inventory. To reuse a retired machine, erase its data directory.
  when: ansible_facts.rangekv.name not in ['', inventory_hostname]
