# The image of all containers.
image: weft.invalid/weft:latest

# Every flag of `weft launch` has its variable: WEFT_MTU, WEFT_TRUSTED_SUBNETS, … `null` removes one.
settings:
  WEFT_RANGE: 10.32.0.0/12
  WEFT_SECRET_FILE: /etc/weft/secret
