- name: Write the flags
  rangekv_files: {directory: /etc/rangekv, files: "{{ rangekv_configuration }}"}
  no_log: true
