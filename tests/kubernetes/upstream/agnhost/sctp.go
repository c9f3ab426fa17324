package main

// Many kernels track and filter SCTP, but have no sockets for it. So a probe is the first half of
// the handshake (RFC 9260, section 5.1) over raw sockets: an INIT chunk, and the INIT ACK that
// answers it.

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"log"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"strconv"
	"time"
)

const (
	rawSCTP      = "ip4:132"
	chunkInit    = 1
	chunkInitAck = 2
)

// packet is the common header and one INIT or INIT ACK chunk without parameters.
type packet struct {
	Source, Destination uint16
	VerificationTag     uint32
	Checksum            uint32
	Chunk, Flags        uint8
	Length              uint16
	InitiateTag, Window uint32
	Outbound, Inbound   uint16
	Sequence            uint32
}

// encode fills in the fields that are the same in every packet, and the checksum.
func (p packet) encode() []byte {
	p.Length = 20
	p.Window = 1500
	p.Outbound = 1
	p.Inbound = 1
	bytes, _ := binary.Append(nil, binary.BigEndian, p) // fails only for a type without a fixed size
	binary.LittleEndian.PutUint32(bytes[8:], crc32.Checksum(bytes, crc32.MakeTable(crc32.Castagnoli)))
	return bytes
}

// receive waits for a chunk of this type to this port. A raw socket gets the packets of all ports.
func receive(socket net.PacketConn, chunk uint8, port uint16) (packet, net.Addr, error) {
	buffer := make([]byte, 1500)
	for {
		var received packet
		length, sender, err := socket.ReadFrom(buffer)
		if err != nil {
			return received, nil, err
		}
		_, err = binary.Decode(buffer[:length], binary.BigEndian, &received)
		if err == nil && received.Chunk == chunk && received.Destination == port {
			return received, sender, nil
		}
	}
}

func newTag() uint32 { return 1 + rand.Uint32N(math.MaxUint32) }

func connectSCTP(address string, deadline time.Time) error {
	server, err := netip.ParseAddrPort(address)
	if err != nil {
		return err
	}
	socket, err := net.DialIP(rawSCTP, nil, &net.IPAddr{IP: server.Addr().AsSlice()})
	if err != nil {
		return err
	}
	defer socket.Close()
	socket.SetDeadline(deadline)
	port := 32768 + rand.N[uint16](32768)
	request := packet{Source: port, Destination: server.Port(), Chunk: chunkInit, InitiateTag: newTag()}
	if _, err := socket.Write(request.encode()); err != nil {
		return err
	}
	for {
		answer, _, err := receive(socket, chunkInitAck, port)
		if err != nil || answer.VerificationTag == request.InitiateTag {
			return err
		}
	}
}

func serveSCTP(number string) error {
	if _, err := os.Stat("/proc/net/sctp"); err == nil {
		return errors.New("the kernel's own SCTP would abort every probe: unload the module sctp")
	}
	port, err := strconv.ParseUint(number, 10, 16)
	if err != nil {
		return err
	}
	socket, err := net.ListenPacket(rawSCTP, "0.0.0.0")
	if err != nil {
		return err
	}
	for {
		request, client, err := receive(socket, chunkInit, uint16(port))
		if err != nil {
			return err
		}
		answer := packet{
			Source:          request.Destination,
			Destination:     request.Source,
			VerificationTag: request.InitiateTag,
			Chunk:           chunkInitAck,
			InitiateTag:     newTag(),
		}
		if _, err := socket.WriteTo(answer.encode(), client); err != nil {
			log.Print(err)
		}
	}
}
