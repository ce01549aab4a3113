# Makes the cluster match the inventory. docs/guides/ansible.md is the guide.
#
# Each step follows from the state of the hosts, never from a handler, so an interrupted run can be repeated.
- name: Distribute certificates, and start the nodes that do not run
  hosts: rangekv
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles: [rangekv]

- name: Restart a node if its package, its flags or its secrets have changed
  hosts: rangekv
  serial: 1
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.include_role: {name: rangekv, tasks_from: restart}
      when: ansible_facts.rangekv.outdated

# With run_once or any_errors_fatal, a dead retired machine would end this play despite ignore_unreachable.
- name: Remove retired nodes, and check the cluster
  hosts: rangekv
  become: true
  gather_facts: false
  tasks:
    - ansible.builtin.include_role: {name: rangekv, tasks_from: finish}
      when: inventory_hostname == ansible_play_hosts | first
