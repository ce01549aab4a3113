- name: Read the node's clock
  ansible.builtin.command: date +%s%3N
  register: rangekv_now_ms
  changed_when: false

# A cluster that is being restored, such as a standby, stores none.
- name: Wait for a new restore point
  ansible.builtin.command: "{{ rangekv_ctl }} --json status"
  register: rangekv_status
  vars:
    status: "{{ rangekv_status.stdout | default('{}', true) | from_json }}"
  until: status.restores | default([]) | length > 0 or status.backup.newest_ms | default(0, true) > rangekv_now_ms.stdout | int
  retries: "{{ rangekv_wait_seconds | int // 3 + 1 }}"
  delay: 3
  changed_when: false
  ignore_errors: true
  no_log: true

- name: Refuse a backup that does not work
  ansible.builtin.fail:
    msg: >-
      The backup has stored no restore point in {{ rangekv_wait_seconds }} seconds:
      {{ status.backup.trouble | default(rangekv_status.stderr, true) | default('its first full copy may still be under way', true) }}
  vars:
    status: "{{ rangekv_status.stdout | default('{}', true) | from_json }}"
  when: rangekv_status is failed
