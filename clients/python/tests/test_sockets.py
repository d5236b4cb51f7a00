import socket


def test_small_request_takes_one_system_call(almanac, name, monkeypatch):
    sent, send = [], socket.socket.send

    def record(self, data, *flags):
        sent.append(bytes(data))
        return send(self, data, *flags)

    monkeypatch.setattr(socket.socket, "send", record)
    almanac.put(name, "the value")
    assert [data[:4] for data in sent if b"the value" in data] == [b"POST"]
