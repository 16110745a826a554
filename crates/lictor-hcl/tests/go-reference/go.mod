module original

go 1.22

require github.com/hashicorp/hcl v1.0.0
