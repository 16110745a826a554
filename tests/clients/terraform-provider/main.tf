# The provider and the backend find the agent of dc1 in CONSUL_HTTP_ADDR.
terraform {
  required_providers {
    consul = { source = "registry.terraform.io/hashicorp/consul", version = "2.23.0" }
  }
  backend "consul" {
    path       = "state/test"
    datacenter = "dc2"
  }
}

variable "host" {
  type = number
}

resource "consul_keys" "written" {
  datacenter = "dc2"
  key {
    path   = "app/host"
    value  = var.host
    delete = true
  }
}

resource "consul_node" "external" {
  datacenter = "dc2"
  name       = "external"
  address    = "192.0.2.${var.host}"
}

data "consul_keys" "read" {
  datacenter = "dc2"
  key {
    name = "place"
    path = "place"
  }
}

output "place" {
  value = data.consul_keys.read.var.place
}
