- name: Issue the certificates that are due
  ansible.builtin.command: >-
    sh {{ [role_path ~ '/files/issue.sh', rangekv_program, rangekv_certs, rangekv_renew | bool] | map('quote') | join(' ') }}
    {% for name in ansible_play_hosts %}
    {{ name }}={{ ([rangekv_addresses[name]] + hostvars[name].rangekv_names | default([])) | join(',') | quote }}
    {% endfor %}
  delegate_to: localhost
  become: false
  run_once: true
  register: rangekv_issued
  changed_when: rangekv_issued.stdout != ''

- name: Write the Redis password
  ansible.builtin.copy: {dest: "{{ rangekv_certs }}/redis-password", content: "{{ rangekv_redis_password }}\n", mode: "0600"}
  delegate_to: localhost
  become: false
  run_once: true
  no_log: true
  when: rangekv_redis_password | string | length > 0

- name: Make the key of the backups
  ansible.builtin.shell:
    cmd: umask 077 && openssl rand -hex -out backup.key.new 32 && mv backup.key.new backup.key
    chdir: "{{ rangekv_certs }}"
    creates: "{{ rangekv_certs }}/backup.key"
  delegate_to: localhost
  become: false
  run_once: true
  when: rangekv_backups | selectattr('uses_key') | list | length > 0

# The package would make this user, but comes later. systemd's LoadCredential would need a restart for each renewal.
- name: Create the user that may read the certificates
  ansible.builtin.user: {name: rangekv, system: true, home: /nonexistent, create_home: false, shell: /usr/sbin/nologin}
  when: not ansible_facts.rangekv.running

- name: Copy certificates and tokens, which a node reloads by itself
  rangekv_files:
    directory: /etc/rangekv/certs
    files: "{{ paths | map('basename') | zip(query('file', *paths, rstrip=false)) | map('list') | list }}"
    exclusive: true
  vars:
    required: [ca.crt, "node.{{ inventory_hostname }}.key", "node.{{ inventory_hostname }}.crt", redis-password, dynamo-credentials]
    paths: >-
      {{ [rangekv_certs] | product(required) | map('join', '/') | list
      + query('fileglob', rangekv_certs ~ '/token.*', rangekv_certs ~ '/revoked', rangekv_certs ~ '/backup.key') }}
  no_log: true
