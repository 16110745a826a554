operator = "read"
key_prefix "app/" { policy = "write" }
key_prefix "app/secret/" { policy = "deny" }
key "app/secret/public" { policy = "read" }
key_prefix "" { policy = "list" }
service "web" { policy = "write" intentions = "read" }
