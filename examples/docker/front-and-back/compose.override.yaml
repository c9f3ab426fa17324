networks:
  front: {driver: weft, ipam: {driver: weft}}
  back: {driver: weft, ipam: {driver: weft}}
  jail: {driver: weft, ipam: {driver: weft}, internal: true}
