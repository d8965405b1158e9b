With the setting ``auth.initial``, a new cluster starts closed, with the users, roles and namespaces of a YAML file.
