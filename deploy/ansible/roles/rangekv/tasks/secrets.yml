- name: Wait until all nodes use the secrets that were copied
  ansible.builtin.command: "{{ rangekv_ctl }} --json status"
  register: rangekv_status
  until: rangekv_status.rc == 0 and not rangekv_secret_faults
  retries: 10
  delay: 3
  changed_when: false
  ignore_errors: true
  no_log: true

- name: Refuse secrets that the cluster has not taken
  ansible.builtin.fail:
    msg: >-
      The cluster does not use the secrets of {{ rangekv_certs }}. See "Change a password or a key" in the guide.
      {{ rangekv_secret_faults | to_json }} {{ rangekv_status.stderr }}
  when: rangekv_status is failed
